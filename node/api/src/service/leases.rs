//! `lease.watch`: changes of the slots that an application holds on this node.

use std::{collections::BTreeMap, sync::Arc};

use opus_core::OverlayId;
use opus_ipc::{
    message::{Code, Fault, Lease, LeaseItem, LeaseKind, LeaseState},
    serve::{Conn, Over, Sink},
};
use opus_model::money::value;
use opus_runtime::{LeaseEndReason, LeasePhase, LeaseUpdate};
use tokio::sync::{broadcast::error::RecvError, watch};

use super::{
    attachments::{Attachment, Attachments, stream_while_attached},
    ctx::ServiceCtx,
};

/// The lease of a component of `app`: the one that it names or, if that has ended, the largest.
pub(super) async fn lease_of(
    ctx: &ServiceCtx,
    app: OverlayId,
    named: &[u8],
) -> Result<Lease, Fault> {
    let leases = ctx.handle.ask(move |core| core.leases_of(app)).await?;
    let by_name = leases
        .iter()
        .find(|update| update.lease.to_be_bytes() == named);
    let most = leases.iter().max_by_key(|update| update.slots);
    let held = by_name.or(most).map(|update| to_item(update).lease);
    held.ok_or_else(|| {
        let msg = "the application has no slots at this node any more";
        Fault::new(Code::Unavailable, msg)
    })
}

pub(super) async fn watch(
    ctx: &ServiceCtx,
    attachments: &Attachments,
    conn: &Arc<Conn>,
    att: u64,
    sink: Sink<LeaseItem>,
) {
    let read = |attachment: &Attachment| {
        let alive = attachment.alive.as_ref().map(watch::Sender::subscribe);
        (attachment.overlay, alive)
    };
    let (overlay, alive) = match attachments.owned(conn, att, read) {
        Ok((overlay, Some(alive))) => (overlay, alive),
        Ok(_) => return sink.end(Code::Unavailable, "the attachment ended"),
        Err(fault) => return sink.err(fault),
    };
    if stream_while_attached(alive, &sink, send_changes(ctx, overlay, &sink)).await {
        sink.end(Code::Unavailable, "the attachment ended");
    }
}

async fn send_changes(
    ctx: &ServiceCtx,
    app: OverlayId,
    sink: &Sink<LeaseItem>,
) -> Result<(), Over> {
    let mut sent: BTreeMap<u64, LeaseUpdate> = BTreeMap::new();
    loop {
        let start = ctx
            .handle
            .ask(move |core| (core.watch_leases(), core.leases_of(app)));
        let Ok((mut changes, leases)) = start.await else {
            return Ok(());
        };
        // Report the leases that ended while this subscriber lagged.
        sent.retain(|id, _| !leases.iter().any(|update| update.lease == *id));
        for update in std::mem::take(&mut sent).into_values() {
            let over = LeaseUpdate {
                slots: 0,
                phase: LeasePhase::Ended,
                ..update
            };
            sink.send(&to_item(&over)).await?;
        }
        for update in leases {
            sink.send(&to_item(&update)).await?;
            sent.insert(update.lease, update);
        }
        loop {
            match changes.recv().await {
                Ok(update) if update.app == app => {
                    sink.send(&to_item(&update)).await?;
                    if update.phase == LeasePhase::Ended {
                        sent.remove(&update.lease);
                    } else {
                        sent.insert(update.lease, update);
                    }
                }
                Ok(_) => {}
                // The subscriber lagged, so send the current leases again.
                Err(RecvError::Lagged(_)) => break,
                Err(RecvError::Closed) => return Ok(()),
            }
        }
    }
}

fn to_item(update: &LeaseUpdate) -> LeaseItem {
    let (state, left, why) = match update.phase {
        LeasePhase::Active => (LeaseState::Active, None, "the application has them"),
        LeasePhase::Draining(after, why) => {
            let why = match why {
                LeaseEndReason::Sold => "the market gives them to others",
                LeaseEndReason::Lapsed => "the lease was not renewed",
                LeaseEndReason::Drained => "the node is draining",
            };
            (LeaseState::Draining, Some(after), why)
        }
        LeasePhase::Ended => (LeaseState::Ended, None, "it is over"),
    };
    LeaseItem {
        lease: Lease {
            id: update.lease.to_be_bytes().to_vec(),
            kind: LeaseKind::Market,
            slots: update.slots.into(),
            price: value(update.price.0.into()),
            left_ms: left.map(|left| u64::try_from(left.as_millis()).unwrap_or(u64::MAX)),
        },
        state,
        why: why.to_owned(),
    }
}
