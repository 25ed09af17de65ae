//! Applies changes of an overlay's keys to its flows and sinks; see [`crate::sealing`].

use super::OpenOverlay;
use crate::{
    command::Event,
    context::Ctx,
    header::wire_tag,
    sealing::{PlainEnd, SealCommand, SealEvent},
};

impl OpenOverlay {
    pub(crate) fn on_seal_command(&mut self, ctx: &mut Ctx<'_>, command: SealCommand) {
        let (now, me, overlay) = (ctx.now, ctx.me, self.id);
        let was_sealed = ctx.seals.is_sealed(overlay);
        ctx.seals.command(now, me, overlay, command);

        if !was_sealed && ctx.seals.is_sealed(overlay) {
            let event = SealEvent::Began(self.plain_ends());
            ctx.out.emit(Event::Seal { overlay, event });
        }

        self.unlock_sinks(ctx);
        self.distribute(ctx);
    }

    /// Passes on the timed frames that have waited for a key. Returns whether any still waits.
    pub(super) fn unlock_sinks(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let mut is_locked = false;
        for sink in &mut self.sinks {
            is_locked |= sink.unlock(ctx);
        }
        is_locked
    }

    fn plain_ends(&self) -> Vec<PlainEnd> {
        let own = self.streams.iter().flatten().filter(|stream| stream.is_own);
        let ends = own.flat_map(|stream| stream.sequences(self.id));
        ends.map(|(id, seq)| PlainEnd {
            flow: wire_tag(id.overlay, id.source, id.flow, self.policy.is_signed),
            seq,
        })
        .collect()
    }
}
