//! The node's Unix socket: access rights, and rebinding when its path disappears.

use std::{path::Path, time::Duration};

use opus_config::{BaseDirectories, Config};
use opus_ipc::{
    bind::{self, Audience, Bound},
    serve::{Roles, Server},
};
use opus_runtime::{Handle, Level};
use tokio::time::{MissedTickBehavior, interval};

use super::{RunError, error::system};

/// Time between two checks of the socket's path.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Locks the data directory, and binds the socket.
pub(super) fn bind(config: &Config) -> Result<Bound, RunError> {
    let runtime_dir = BaseDirectories::of_process().service_runtime;
    let audience = audience(&config.socket, runtime_dir.as_deref());
    Ok(bind::bind(&config.data_dir, &config.socket, audience)?)
}

/// A socket in the directory that systemd assigned is a system service's.
fn audience(socket: &Path, runtime_dir: Option<&Path>) -> Audience {
    let dir = runtime_dir.filter(|dir| socket.parent() == Some(dir));
    dir.map_or(Audience::User, Audience::of_service)
}

/// Returns a future that accepts clients and never ends. It removes the socket when dropped.
pub(super) fn serve(
    mut bound: Bound,
    server: Server,
    roles: Roles,
    handle: Handle,
) -> Result<impl Future<Output = ()>, RunError> {
    let mut listener = bound.listener().map_err(system("listen on the socket"))?;
    Ok(async move {
        loop {
            listener = tokio::select! {
                () = server.accept(listener, roles.clone()) => unreachable!("it accepts forever"),
                listener = bound_again(&mut bound, &handle) => listener,
            };
        }
    })
}

/// Waits until the socket's path has disappeared, and is bound again.
async fn bound_again(bound: &mut Bound, handle: &Handle) -> tokio::net::UnixListener {
    let mut checks = interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut is_new, mut has_failed) = (false, false);
    let path = bound.path().display().to_string();
    loop {
        checks.tick().await;
        let error = match bound.restore() {
            Ok(false) if !is_new => continue,
            Ok(_) => match bound.listener() {
                Ok(listener) => {
                    let msg = format!("the socket {path} had disappeared, and is bound again");
                    handle.event_log().record(Level::Info, "ipc", msg);
                    return listener;
                }
                Err(error) => {
                    is_new = true;
                    error.to_string()
                }
            },
            Err(error) => error.to_string(),
        };
        if !std::mem::replace(&mut has_failed, true) {
            let msg = format!("the socket {path} is gone, and the node keeps retrying: {error}");
            handle.event_log().record(Level::Warn, "ipc", msg);
        }
    }
}
