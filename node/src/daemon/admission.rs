//! The process's part in a closed network: the first certificate, the ticket's file, and the log.

use std::{fs, io::ErrorKind, path::PathBuf};

use opus_config::{Config, identity::Identity, state::StateDir, wall_clock::since_1970};
use opus_member::{Admission, ClosedNetwork, Membership, NetworkKey, Refusal};
use opus_runtime::{
    Handle, Level,
    admission::{FILE_PREFIX, Gatekeeper},
    service::network,
};

use super::{
    error::{RunError, system},
    networks::NetworkScope,
};
use crate::invite::read_ticket;

/// The command that starts the node.
#[derive(Debug)]
pub(crate) enum StartedBy {
    Run,
    /// The node stops if it is not admitted.
    Join,
    /// The node becomes an inviter.
    Create(NetworkKey),
}

/// The way of this node into its network.
#[derive(Debug)]
pub(super) struct Entrance {
    /// `None` in an open network.
    pub(super) gatekeeper: Option<Gatekeeper>,
    scope: Option<NetworkScope>,
    ticket_file: Option<PathBuf>,
    /// Whether `join` still waits for the inviter's answer.
    is_asking: bool,
    refusal: Option<Refusal>,
}

impl Entrance {
    pub(super) async fn open(
        dir: &StateDir,
        config: &Config,
        identity: &Identity,
        started_by: StartedBy,
    ) -> Result<Self, RunError> {
        let mut entrance = Self {
            gatekeeper: None,
            scope: NetworkScope::of(dir, config),
            ticket_file: config.net.ticket_file.clone(),
            is_asking: matches!(started_by, StartedBy::Join),
            refusal: None,
        };
        let Some(key) = config.net.network_key else {
            return Ok(entrance);
        };
        let ticket = match config.net.ticket_file.as_deref().map(read_ticket) {
            Some(Err(error)) if error.kind() == ErrorKind::NotFound => None,
            read => read.transpose().map_err(system("read ticket_file"))?,
        };
        let name = config.network.clone();
        let admission = Admission::new(ClosedNetwork { name, key }, *identity.secret(), ticket);
        let (gatekeeper, warning) = Gatekeeper::open(dir, admission)?;
        if let Some(warning) = warning {
            tracing::warn!("{warning}");
        }
        if let StartedBy::Create(key) = started_by {
            gatekeeper.change(|it| {
                it.learn(&key.first_charter());
                it.appoint(since_1970().as_secs(), key.permit(identity.node()))
            })?;
            gatekeeper
                .flush()
                .await
                .map_err(system("store the membership"))?;
        }
        entrance.gatekeeper = Some(gatekeeper);
        Ok(entrance)
    }

    /// Logs each change of the membership. Ends only if `join` is refused.
    pub(super) async fn follow(&mut self, handle: &Handle) {
        let Some(gatekeeper) = &self.gatekeeper else {
            return std::future::pending().await;
        };
        loop {
            let membership = gatekeeper.read().membership();
            self.refusal = match membership {
                _ if !self.is_asking => None,
                Membership::Refused(refusal) => Some(refusal),
                Membership::Expelled | Membership::InviterExpelled => Some(Refusal::Expelled),
                Membership::Uninvited | Membership::Joining | Membership::Member => None,
            };
            if self.refusal.is_some() {
                return;
            }
            let check = network::check(gatekeeper);
            let (level, msg) = match check.cause.zip(check.fix) {
                _ if membership == Membership::Joining => {
                    (Level::Info, "waiting for the inviter".to_owned())
                }
                Some((cause, fix)) => (Level::Warn, format!("{cause}; {fix}")),
                None => (
                    Level::Info,
                    "this node is a member of the closed network".to_owned(),
                ),
            };
            handle.event_log().record(level, "life", msg);
            if membership == Membership::Member {
                self.is_asking = false;
                if let Some(Err(error)) = self.scope.as_ref().map(NetworkScope::record) {
                    tracing::warn!(%error, "failed to record the network");
                }
                // With the ticket, a copy of the settings would use up the code.
                if gatekeeper.flush().await.is_ok()
                    && let Some(file) = &self.ticket_file
                {
                    drop(fs::remove_file(file));
                }
            }
            gatekeeper.until(|it| it.membership() != membership).await;
        }
    }

    /// Errors: `join` was refused.
    pub(super) fn result(&self) -> Result<(), RunError> {
        self.refusal.map_or(Ok(()), |it| Err(it.into()))
    }
}

/// Puts the state of the configured network in place, before any of it is read.
///
/// Only `join` moves a member into an open network. A lost setting must not admit strangers.
pub(super) fn enter_network(
    dir: &StateDir,
    config: &Config,
    started_by: &StartedBy,
) -> Result<(), RunError> {
    let files = fs::read_dir(dir.path()).into_iter().flatten().flatten();
    let names = files.filter_map(|file| file.file_name().into_string().ok());
    let left: Vec<_> = names
        .filter(|name| name.starts_with(FILE_PREFIX) && config.net.network_key.is_none())
        .collect();
    if !left.is_empty() && !matches!(started_by, StartedBy::Join) {
        return Err(RunError::NoNetworkKey(dir.path().join(FILE_PREFIX)));
    }

    let Some(scope) = NetworkScope::of(dir, config) else {
        return Ok(());
    };
    if let Some(aside) = scope.enter().map_err(system("change the network"))? {
        tracing::warn!(
            "the applications, kept shares and content of the previous network are now in {}; \
             they return when this node does",
            aside.display()
        );
    }

    for name in left {
        fs::rename(
            dir.path().join(&name),
            dir.path().join(format!("former-{name}")),
        )
        .map_err(system("leave the closed network"))?;
        tracing::warn!("set aside {name}: this node now admits any node");
    }
    Ok(())
}
