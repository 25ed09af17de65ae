//! Semantic validation of decoded messages: levels, slots, member kinds and paths.

use opus_core::{LEVELS_MAX, Malformed};

use super::{Message, Welcome};
use crate::cluster::{MemberEntry, Path, SLOTS_MAX, View};

const LEVEL: Malformed = Malformed::Invalid("level out of range");
const SLOT: Malformed = Malformed::Invalid("invalid slot");
const MEMBER_KIND: Malformed = Malformed::Invalid("member kind does not match the cluster's level");
const PATH: Malformed = Malformed::Invalid("path levels are not consecutive");

/// Rejects messages that no honest machine sends.
pub(super) fn validate(message: &Message) -> Result<(), Malformed> {
    match message {
        Message::Join(join) => {
            level(join.target)?;
            level(join.at.max(1))?;
            entry(&join.entry, join.target)
        }
        Message::Redirect(redirect) => level(redirect.level),
        Message::Welcome(it) => welcome(it, None),
        Message::Grant(grant) => welcome(&grant.up, None),
        Message::RoleTransfer(transfer) => {
            view(&transfer.view)?;
            let above = transfer.view.level.saturating_add(1);
            let up = transfer.up.as_ref();
            up.map_or(Ok(()), |up| welcome(up, Some(above)))
        }
        Message::Merge(merge) => view(&merge.view),
        Message::Hello(hello) => level(hello.height),
        Message::Path((_, it)) => {
            let below =
                it.0.first()
                    .map_or(1, |first| first.level.saturating_sub(1));
            path(it, below.max(1))
        }
        Message::Busy((at, _)) => level(*at),
        Message::Reshape(reshape) => reshape.add.as_ref().map_or(Ok(()), |added| entry(added, 2)),
        Message::Takeover(takeover) => slot(takeover.slot),
        Message::EntryUpdate(moved) => slot(moved.slot),
        Message::Accusation(accusation) => entry(&accusation.entry, 2),
        Message::ViewDelta(delta) => {
            let below = delta.path.as_ref().and_then(|path| path.0.first());
            let below = below.map_or(1, |first| first.level.saturating_sub(1));
            delta.validate()?;
            delta
                .path
                .as_ref()
                .map_or(Ok(()), |it| path(it, below.max(1)))
        }
        Message::Heartbeat(_)
        | Message::AgentHeartbeat(_)
        | Message::Ping(_)
        | Message::Pong(_)
        | Message::IndirectPing(_)
        | Message::PingResult(_)
        | Message::GetView(_)
        | Message::GetPath(_)
        | Message::NotMember(_)
        | Message::Leave(_)
        | Message::RoleClaim(_)
        | Message::Fenced(_)
        | Message::Reshaped(_)
        | Message::SplitProbe(_)
        | Message::SplitDelays(_)
        | Message::Merged(_)
        | Message::BecomeRoot(_)
        | Message::Push(_)
        | Message::PushAck(_)
        | Message::Widths(_)
        | Message::GetFullReport(_)
        | Message::Specs(_)
        | Message::LabelCount(_)
        | Message::Colocate(_)
        | Message::Audit(_)
        | Message::AuditReply(_)
        | Message::ViewDigest(_) => Ok(()),
    }
}

fn level(level: u8) -> Result<(), Malformed> {
    (1..=LEVELS_MAX).contains(&level).then_some(()).ok_or(LEVEL)
}

fn slot(slot: u8) -> Result<(), Malformed> {
    (usize::from(slot) < SLOTS_MAX).then_some(()).ok_or(SLOT)
}

/// Validates a member entry for a cluster of this level.
fn entry(entry: &MemberEntry, level: u8) -> Result<(), Malformed> {
    (entry.child().is_some() == (level > 1))
        .then_some(())
        .ok_or(MEMBER_KIND)
}

fn view(view: &View) -> Result<(), Malformed> {
    level(view.level)?;
    view.roster
        .iter()
        .try_for_each(|(_, it)| entry(it, view.level))
}

/// `at` is the required level, if any.
fn welcome(it: &Welcome, at: Option<u8>) -> Result<(), Malformed> {
    view(&it.view)?;
    if at.is_some_and(|at| at != it.view.level) {
        return Err(LEVEL);
    }
    it.view.roster.get(it.slot).map(|_| ()).ok_or(SLOT)?;
    path(&it.path, it.view.level)
}

/// Validates the path of a cluster at level `below`.
fn path(path: &Path, below: u8) -> Result<(), Malformed> {
    // The range may end early at `u8::MAX`, but then the first ancestor is already invalid.
    for (ancestor, above) in path.0.iter().zip(below.saturating_add(1)..=u8::MAX) {
        level(ancestor.level)?;
        if ancestor.level != above {
            return Err(PATH);
        }
    }
    Ok(())
}
