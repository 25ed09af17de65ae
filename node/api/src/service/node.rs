//! `node.peers`, `node.events` and `node.log_set`.

use std::{sync::Arc, time::Duration};

use opus_ipc::{
    message::{Code, Empty, EventItem, EventLine, Fault, NodeEvents, NodeLogSet, PeerLine, Via},
    serve::Sink,
};
use opus_runtime::Level;
use tokio::sync::broadcast::error::RecvError;

use super::ctx::ServiceCtx;

pub(super) async fn peers(ctx: &ServiceCtx) -> Result<Vec<PeerLine>, Fault> {
    let rows = ctx.handle.ask(|core| core.peer_rows()).await?;
    let line = |row: opus_runtime::PeerRow| PeerLine {
        peer: row.peer.to_string(),
        addr: row.address.to_string(),
        via: if row.relayed { Via::Relay } else { Via::Direct },
        rtt_ms: row.rtt_ms,
        loss: row.loss,
        version: row.version,
    };
    Ok(rows.into_iter().map(line).collect())
}

pub(super) async fn events(ctx: &ServiceCtx, params: &NodeEvents, sink: Sink<EventItem>) {
    let level = match params.level.as_deref() {
        None | Some("info") => Level::Info,
        Some("debug" | "trace") => Level::Debug,
        Some("warn" | "error") => Level::Warn,
        Some(other) => {
            let msg = format!("no level {other:?}; use error, warn, info, debug or trace");
            return sink.err(Fault::new(Code::BadRequest, msg));
        }
    };
    let mut listener = ctx.handle.event_log().subscribe();
    loop {
        let event = tokio::select! {
            event = listener.recv() => event,
            () = sink.over() => return,
        };
        let event = match event {
            Ok(event) => event,
            Err(RecvError::Lagged(n)) => {
                if sink.publish("lost", &EventItem::Lost(n)).is_err() {
                    return;
                }
                continue;
            }
            Err(RecvError::Closed) => return,
        };
        if event.level < level
            || params
                .kind
                .as_deref()
                .is_some_and(|kind| kind != event.kind)
        {
            continue;
        }
        let age = ctx.handle.clock().now() - event.at;
        let line = EventLine {
            age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
            level: event.level.as_str().to_owned(),
            kind: event.kind.to_owned(),
            msg: event.msg.to_string(),
        };
        // Each event has its own key, so that it does not replace a queued one.
        let key = format!("{}@{:?}", event.kind, event.at);
        if sink.publish(&key, &EventItem::Event(line)).is_err() {
            return;
        }
    }
}

pub(super) fn set_log_filter(ctx: &Arc<ServiceCtx>, params: &NodeLogSet) -> Result<Empty, Fault> {
    let Some(log) = ctx.process.log.clone() else {
        let msg = "this node runs inside another program, which owns the log";
        return Err(Fault::new(Code::Unsupported, msg));
    };
    let before = log.set(&params.filter).map_err(|why| {
        Fault::new(
            Code::BadRequest,
            format!("filter {:?}: {why}", params.filter),
        )
    })?;
    if let Some(ms) = params.for_ms {
        let weak_ctx = Arc::downgrade(ctx);
        opus_transport::task::spawn(async move {
            tokio::time::sleep(Duration::from_millis(ms)).await;
            if let (Err(why), Some(ctx)) = (log.set(&before), weak_ctx.upgrade()) {
                let msg = format!("failed to restore the log filter {before:?}: {why}");
                ctx.handle.event_log().record(Level::Warn, "life", msg);
            }
        });
    }
    Ok(Empty {})
}
