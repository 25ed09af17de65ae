//! The fuzz target for tunnels.

use std::task::Poll;

use opus_core::{OverlayId, Time};
use opus_tunnel::{Budget, Session, Side, Slot};

use super::Target;

/// Plays the input to both ends of a session. Each must deliver only bytes that it received, and
/// return all borrowed memory.
pub(crate) fn frames(bytes: &[u8]) -> bool {
    let budget = Budget::default();
    let whole = budget.loan().share();
    let mut is_valid = false;
    for side in [Side::Dialler, Side::Listener] {
        let session = Session::new(Time::ZERO, side, 1, &budget);
        is_valid |= play(bytes, session, &[Slot::URGENT, Slot::URGENT, Slot::BULK]);
    }
    assert_eq!(budget.loan().share(), whole);
    is_valid
}

/// Plays the input on a substream for each of `slots`. Returns whether it connected a channel.
fn play(bytes: &[u8], mut session: Session, slots: &[Slot]) -> bool {
    let mut now = Time::ZERO;
    let mut own = None;
    if session.side() == Side::Dialler {
        own = session.open(now, Target::first_of(OverlayId(7)), None);
    }
    let mut channels = Vec::new();
    for &slot in slots {
        let attachment = session.attach(slot, true);
        // Several reads, so that a header or a body can be split.
        for part in bytes.chunks(bytes.len() / 3 + 1) {
            now = now + std::time::Duration::from_secs(1);
            session.tick(now);
            session.transmit(now, attachment);
            assert!(session.receive(now, attachment, part) <= part.len());
            while let Some(opened) = session.poll_opened() {
                session.reply(opened.channel, Ok(()));
                let _is_written = session.write(now, opened.channel, part).is_ready();
                channels.push(opened.channel);
            }
        }
    }
    channels.extend(own.filter(|&id| session.poll_reply(id) == Poll::Ready(Ok(()))));
    for &channel in &channels {
        let mut delivered = 0;
        while let Poll::Ready(Ok(count @ 1..)) = session.read(channel, &mut [0; 100]) {
            delivered += count;
            assert!(delivered < slots.len() * bytes.len());
        }
        session.remove(channel);
    }
    !channels.is_empty()
}
