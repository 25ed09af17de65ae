//! Connects subcommands to their node.

use std::time::Duration;

use opus_apps::{Spec, SpecError};
use opus_core::codec;
use opus_ipc::{
    client::{self, CallError, Client},
    message::{AppShow, AppView},
};

use super::{
    args::Global,
    exit::{Exit, Failure},
    find::{self, SocketSearch},
    naming,
};

/// Connects to the node that the options select. Fails at once if it is not running, or is older
/// than this command.
pub(super) async fn connect(global: &Global) -> Result<Client, Failure> {
    connect_with_retry(global, Duration::ZERO).await
}

/// Like [`connect`], also for a node that has not been restarted since an upgrade.
pub(super) async fn connect_any_version(global: &Global) -> Result<Client, Failure> {
    let mut config = find::client_config(Duration::ZERO);
    config.any_version = true;
    connect_by(global, &config).await
}

/// Like [`connect`], but the client retries for `patience` if the node goes away later.
pub(super) async fn connect_with_retry(
    global: &Global,
    patience: Duration,
) -> Result<Client, Failure> {
    let config = find::client_config(patience);
    connect_by(global, &config).await
}

async fn connect_by(global: &Global, config: &client::Config) -> Result<Client, Failure> {
    let client = SocketSearch::new(global)?.connect(config).await?;
    naming::learn(&client).await;
    Ok(client)
}

/// The node's view of `app`.
pub(super) async fn view_of(client: &Client, app: &str) -> Result<AppView, CallError> {
    let app = app.to_owned();
    client.call(&AppShow { app }).await
}

pub(super) fn spec_in(view: &AppView) -> Result<Spec, SpecError> {
    Spec::from_cbor(&codec::encode(&view.spec))
}

/// The spec of `app` that is in force, if the node shows it to this program.
pub(super) async fn spec_of(client: &Client, app: &str) -> Option<Spec> {
    spec_in(&view_of(client, app).await.ok()?).ok()
}

/// Whether several sources of `app` may send at once. Assumes one if the spec is not readable.
pub(super) async fn has_many_senders(client: &Client, app: &str) -> bool {
    let spec = spec_of(client, app).await;
    spec.is_some_and(|spec| spec.has_many_senders())
}

/// The lease of this process, if a node started it as a component.
pub(super) fn lease() -> Option<Vec<u8>> {
    let lease = std::env::var("OPUS_LEASE").ok()?;
    data_encoding::HEXLOWER.decode(lease.as_bytes()).ok()
}

/// Whether a flag or a variable names a node's socket or data directory.
pub(super) fn names_node(global: &Global) -> bool {
    let is_set = |variable| std::env::var_os(variable).is_some();
    global.socket.is_some()
        || global.data_dir.is_some()
        || is_set("OPUS_SOCKET")
        || is_set("OPUS_DATA_DIR")
}

/// Whether `failure` means that no node runs, so that the command can describe the next start. This
/// is not an error, because scripts call such commands before they start their node. Warns if only
/// a socket was named, since that does not identify a configuration.
pub(super) fn is_for_next_start(global: &Global, failure: &Failure) -> bool {
    let is_absent = failure.exit == Exit::NoNode;
    if is_absent && global.socket.is_some() && global.data_dir.is_none() {
        super::output::warn(
            "no node answers at that socket; this describes your own node's next start",
        );
    }
    is_absent
}

/// The network to sign for: from `--network`, else from the node that `--socket` or `--data-dir`
/// selects, else from the configuration.
pub(super) fn network(global: &Global) -> Result<String, Failure> {
    let is_given = global.network.is_some() || std::env::var_os("OPUS_NETWORK").is_some();
    if names_node(global) && !is_given {
        let asked = super::executor::blocking(async {
            Ok(connect_any_version(global).await?.welcome().network)
        });
        if let Ok(network) = asked {
            return Ok(network);
        }
    }
    let without_socket = Global {
        socket: None,
        ..global.clone()
    };
    match find::locate(&without_socket)? {
        // The invalid line may set the network.
        (_, Some(problem)) if !is_given => Err(problem.into()),
        (merged, _) => Ok(merged.of(&opus_config::keys::NETWORK)),
    }
}
