//! Tells the user of a command when one of the node's limits holds it back.

use std::convert::Infallible;

use opus_api::page::words;
use opus_ipc::{
    client::Client,
    message::{EventItem, EventLine, NodeEvents},
};
use opus_runtime::SLOWED_EVENT;

use super::output::print_error;

/// The limits that slow down a sender, a receiver, and a command that is both.
pub(super) const SENDING: &[&str] = &["limits.up", "limits.month"];
pub(super) const RECEIVING: &[&str] = &["limits.down", "limits.month"];
pub(super) const BOTH: &[&str] = &["limits.up", "limits.down", "limits.month"];

/// Reports on standard error when one of the limits `keys` slows down the node's programs, and
/// keeps its key in `limited_by`. Components may not read events, and learn nothing.
pub(super) async fn report(
    client: &Client,
    keys: &[&str],
    limited_by: &mut Option<String>,
) -> Infallible {
    let params = NodeEvents {
        level: Some("debug".to_owned()),
        kind: Some(SLOWED_EVENT.to_owned()),
    };
    let mut reported = Vec::new();
    if let Ok(mut events) = client.watch(&params).await {
        while let Some(Ok(event)) = events.next().await {
            if let EventItem::Event(EventLine { kind, msg: key, .. }) = event
                && kind == SLOWED_EVENT
                && keys.contains(&key.as_str())
                && !reported.contains(&key)
            {
                let lift = words::lift(&key);
                print_error(&format!(
                    "{key} of this node slows down the stream; to lift it: {lift}"
                ));
                reported.push(key.clone());
                *limited_by = Some(key);
            }
        }
    }
    std::future::pending().await
}

/// Runs [`report`] in the background, until the command ends.
pub(super) fn watch(client: &Client, keys: &'static [&str]) {
    let client = client.clone();
    tokio::spawn(async move { report(&client, keys, &mut None).await });
}
