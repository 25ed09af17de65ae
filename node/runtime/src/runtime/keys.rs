//! Aggregation keys of local programs. The site manager validates each change, and dicast applies
//! it.
//!
//! dicast does not confirm a command, but its state shows immediately whether the command took
//! effect. If it did not, the refusal arrives later as an event, and the caller waits for it under
//! a unique id.

use std::collections::BTreeMap;

use opus_core::NodeId;
use opus_dicast::{
    Command, Refusal as DicastRefusal,
    aggregate::{KeySpec, Sample},
};
use opus_site::keys::{KeyChange, Program, Programs, Refusal};
use tokio::sync::oneshot;

use super::{
    ctx::{COMMAND_ID, RuntimeCtx},
    event_log::Level,
};

/// Maximum number of commands that wait for a refusal. Overflow: rejected. A refusal takes one
/// iteration of the loop, so several wait only if the loop is late.
const PENDING_MAX: usize = 256;

/// Set in the ids of programs' commands, to distinguish them from dicast's measurements.
const PROGRAM_BIT: u64 = 1 << 63;

/// The result of a program's request.
#[derive(Debug)]
pub enum KeyReply {
    /// The change was applied.
    Done {
        /// The key's number.
        key: u16,
        /// Whether anything changed.
        new: bool,
    },
    /// The site manager rejected the change.
    Refused(Refusal),
    /// dicast rejected the change; the receiver yields the reason.
    Pending(oneshot::Receiver<DicastRefusal>),
    /// Too many requests are pending.
    Busy,
}

/// The keys of local programs, and their pending requests.
#[derive(Debug)]
pub(super) struct Keys {
    programs: Programs,
    pending: BTreeMap<u64, oneshot::Sender<DicastRefusal>>,
    last_id: u64,
}

impl Keys {
    /// Creates the state of node `me`, whose programs can define `keys_max` keys.
    pub(super) fn new(me: NodeId, keys_max: usize) -> Self {
        Self {
            programs: Programs::new(me, keys_max),
            pending: BTreeMap::new(),
            last_id: 0,
        }
    }

    /// Allocates a command id and a receiver for its refusal; `None` if too many are pending.
    fn wait(&mut self) -> Option<(u64, oneshot::Receiver<DicastRefusal>)> {
        self.pending.retain(|_, sender| !sender.is_closed());
        if self.pending.len() >= PENDING_MAX {
            return None;
        }
        self.last_id += 1;
        let id = PROGRAM_BIT | self.last_id;
        let (sender, refusal) = oneshot::channel();
        self.pending.insert(id, sender);
        Some((id, refusal))
    }

    /// Passes dicast's refusal to the waiting caller. Returns whether there was one.
    pub(super) fn on_refused(&mut self, id: u64, reason: DicastRefusal) -> bool {
        let Some(sender) = self.pending.remove(&id) else {
            return false;
        };
        if sender.send(reason).is_err() {
            tracing::debug!(?reason, "caller gone before dicast replied");
        }
        true
    }

    pub(super) fn program_keys(&self) -> &Programs {
        &self.programs
    }

    pub(super) fn define_key(
        &mut self,
        ctx: &mut RuntimeCtx,
        name: &str,
        spec: KeySpec,
    ) -> KeyReply {
        let dicast = ctx.swarm.behaviour().opus.dicast.machine();
        match self.programs.define(name, spec, dicast) {
            Ok((_, Some(change))) => self.change_key(ctx, change),
            Ok((key, None)) => KeyReply::Done {
                key: key.0,
                new: false,
            },
            Err(refusal) => KeyReply::Refused(refusal),
        }
    }

    pub(super) fn set_key(
        &mut self,
        ctx: &mut RuntimeCtx,
        program: &Program,
        name: &str,
        sample: Sample,
    ) -> KeyReply {
        let dicast = ctx.swarm.behaviour().opus.dicast.machine();
        match self.programs.set(program, name, sample, dicast) {
            Ok(change) => self.change_key(ctx, change),
            Err(refusal) => KeyReply::Refused(refusal),
        }
    }

    pub(super) fn unset_key(&mut self, ctx: &mut RuntimeCtx, conn: u64, name: &str) -> KeyReply {
        match self.programs.unset(conn, name) {
            Ok(change) => self.change_key(ctx, change),
            Err(refusal) => KeyReply::Refused(refusal),
        }
    }

    /// Withdraws all values of a connection.
    pub(super) fn withdraw_all(&mut self, ctx: &mut RuntimeCtx, conn: u64) {
        for key in self.programs.end(conn) {
            ctx.dicast_command(Command::Unset {
                id: COMMAND_ID,
                key,
            });
        }
    }

    /// Withdraws the values of keys that another node has redefined.
    pub(super) fn poll(&mut self, ctx: &mut RuntimeCtx) {
        let dicast = ctx.swarm.behaviour().opus.dicast.machine();
        for (key, name) in self.programs.reconcile(dicast) {
            ctx.dicast_command(Command::Unset {
                id: COMMAND_ID,
                key,
            });
            let msg = format!(
                "another node defines {name} differently; withdrew the value of a local program"
            );
            ctx.log.record(Level::Warn, "dicast", msg);
        }
    }

    fn change_key(&mut self, ctx: &mut RuntimeCtx, change: KeyChange) -> KeyReply {
        let Some((id, refusal)) = self.wait() else {
            return KeyReply::Busy;
        };
        ctx.dicast_command(change.command(id));
        if !change.is_applied(ctx.now(), ctx.me, ctx.dicast()) {
            return KeyReply::Pending(refusal);
        }
        self.pending.remove(&id);
        let key = change.key().0;
        self.programs.apply(change);
        KeyReply::Done { key, new: true }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys() -> Keys {
        Keys::new(NodeId::from_index(1), 4)
    }

    #[test]
    fn refusal_reaches_only_its_caller() {
        let mut keys = keys();
        let (first, mut first_reply) = keys.wait().unwrap();
        let (second, mut second_reply) = keys.wait().unwrap();
        assert_ne!(first, second);
        assert!(keys.on_refused(second, DicastRefusal::KeysFull));
        assert!(
            !keys.on_refused(second, DicastRefusal::KeysFull),
            "delivered only once"
        );
        assert!(
            !keys.on_refused(COMMAND_ID, DicastRefusal::NoValue),
            "no caller waits for this id"
        );
        assert_eq!(second_reply.try_recv(), Ok(DicastRefusal::KeysFull));
        assert!(first_reply.try_recv().is_err());
    }

    #[test]
    fn pending_requests_are_bounded_and_abandoned_ones_freed() {
        let mut keys = keys();
        let mut receivers: Vec<_> = (0..PENDING_MAX).map(|_| keys.wait().unwrap()).collect();
        assert!(keys.wait().is_none());
        receivers.pop();
        assert!(keys.wait().is_some());
    }
}
