//! Keys of programs' own: what the site manager allows goes to dicast, and a refusal comes back.
//!
//! dicast says nothing of a command that it took; whether it did is to be seen at once. A refusal
//! is an event that the loop meets later, so who asked waits for it, under a number of his own.

use std::collections::BTreeMap;

use opus_core::NodeId;
use opus_dicast::{
    Command, Refusal as DicastRefusal,
    aggregate::{KeySpec, Sample},
};
use opus_site::keys::{Change, Program, Programs, Refusal};
use tokio::sync::oneshot;

use super::{
    ctx::{COMMAND_ID, Ctx},
    event_log::Level,
};

/// Most commands that wait for dicast's word at once. Overflow: refused. It takes one turn of the
/// loop, so there is more than one only if the loop is late.
const PENDING_MAX: usize = 256;

/// The bit of a command's number that tells it from those of dicast's own measurements.
const PROGRAM_BIT: u64 = 1 << 63;

/// What became of what a program asked.
#[derive(Debug)]
pub enum KeyReply {
    /// It is done.
    Done {
        /// The key's number.
        key: u16,
        /// Whether there was anything to do.
        new: bool,
    },
    /// It may not be.
    Refused(Refusal),
    /// dicast did not do it, and will say why.
    Waits(oneshot::Receiver<DicastRefusal>),
    /// Too many wait already.
    Busy,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Keys {
    programs: Programs,
    pending: BTreeMap<u64, oneshot::Sender<DicastRefusal>>,
    last_id: u64,
}

impl Keys {
    /// Of the node `me`, whose programs may have `keys_max` keys.
    pub(super) fn new(me: NodeId, keys_max: usize) -> Self {
        Self {
            programs: Programs::new(me, keys_max),
            pending: BTreeMap::new(),
            last_id: 0,
        }
    }

    /// A number for a command whose refusal is waited for; none if too many are.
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

    /// Hands dicast's refusal to who waits for it. Tells whether anybody did.
    pub(super) fn on_refused(&mut self, id: u64, reason: DicastRefusal) -> bool {
        let Some(sender) = self.pending.remove(&id) else {
            return false;
        };
        if sender.send(reason).is_err() {
            tracing::debug!(?reason, "nobody waits for dicast's word any more");
        }
        true
    }

    pub(super) fn program_keys(&self) -> &Programs {
        &self.programs
    }

    pub(super) fn define_key(&mut self, ctx: &mut Ctx, name: &str, spec: KeySpec) -> KeyReply {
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
        ctx: &mut Ctx,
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

    pub(super) fn unset_key(&mut self, ctx: &mut Ctx, conn: u64, name: &str) -> KeyReply {
        match self.programs.unset(conn, name) {
            Ok(change) => self.change_key(ctx, change),
            Err(refusal) => KeyReply::Refused(refusal),
        }
    }

    /// Withdraws all values of a connection.
    pub(super) fn withdraw_all(&mut self, ctx: &mut Ctx, conn: u64) {
        for key in self.programs.end(conn) {
            ctx.dicast_command(Command::Unset {
                id: COMMAND_ID,
                key,
            });
        }
    }

    /// Withdraws values of keys that have become others meanwhile.
    pub(super) fn poll(&mut self, ctx: &mut Ctx) {
        let dicast = ctx.swarm.behaviour().opus.dicast.machine();
        for (key, name) in self.programs.look(dicast) {
            ctx.dicast_command(Command::Unset {
                id: COMMAND_ID,
                key,
            });
            let msg = format!(
                "{name} is defined otherwise by another node: the value of a program here is \
                 withdrawn"
            );
            ctx.log.tell(Level::Warn, "dicast", msg);
        }
    }

    fn change_key(&mut self, ctx: &mut Ctx, change: Change) -> KeyReply {
        let Some((id, refusal)) = self.wait() else {
            return KeyReply::Busy;
        };
        ctx.dicast_command(change.command(id));
        if !change.is_in(ctx.now(), ctx.me, ctx.dicast()) {
            return KeyReply::Waits(refusal);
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
    fn a_refusal_reaches_who_waits_for_it_and_nobody_else() {
        let mut keys = keys();
        let (first, mut first_reply) = keys.wait().unwrap();
        let (second, mut second_reply) = keys.wait().unwrap();
        assert!(first != second);
        assert!(keys.on_refused(second, DicastRefusal::KeysFull));
        assert!(
            !keys.on_refused(second, DicastRefusal::KeysFull),
            "it is told once"
        );
        assert!(
            !keys.on_refused(COMMAND_ID, DicastRefusal::NoValue),
            "nobody asked"
        );
        assert_eq!(second_reply.try_recv(), Ok(DicastRefusal::KeysFull));
        assert!(first_reply.try_recv().is_err());
    }

    #[test]
    fn so_many_wait_and_who_gave_up_makes_room() {
        let mut keys = keys();
        let mut receivers: Vec<_> = (0..PENDING_MAX).map(|_| keys.wait().unwrap()).collect();
        assert!(keys.wait().is_none());
        receivers.pop();
        assert!(keys.wait().is_some());
    }
}
