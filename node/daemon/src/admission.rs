//! The process's part in a closed network: the first certificate, the ticket's file, and the log.

use std::{fs, io::ErrorKind, path::PathBuf};

use opus_api::service::network;
use opus_config::{Config, state::StateDir, wall_clock::since_1970};
use opus_core::NodeId;
use opus_member::{
    Admission, AppointError, ClosedNetwork, Membership, NetworkKey, Refusal, SelfDescription, names,
};
use opus_runtime::{
    Handle, Level,
    admission::{FILE_PREFIX, Gatekeeper},
};

use super::{
    error::{RunError, system},
    files::Files,
    networks::NetworkScope,
};
use crate::{backup::RESTORED_FILE, invite::read_ticket};

/// The command that starts the node.
#[derive(Debug)]
pub enum StartedBy {
    Run,
    /// The node stops if it is not admitted.
    Join,
    /// The node becomes an inviter. With an old key, it may replace the server of a network.
    Create {
        key: NetworkKey,
        is_key_old: bool,
        /// See [`first_name`].
        label: Option<String>,
    },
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
        files: &Files,
        started_by: StartedBy,
    ) -> Result<Self, RunError> {
        let identity = &files.identity;
        let marker = dir.path().join(RESTORED_FILE);
        let mut entrance = Self {
            gatekeeper: None,
            scope: NetworkScope::of(dir, config),
            ticket_file: config.net.ticket_file.clone(),
            is_asking: matches!(started_by, StartedBy::Join),
            refusal: None,
        };
        let Some(key) = config.net.network_key else {
            drop(fs::remove_file(marker));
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

        let now_s = since_1970().as_secs();
        let is_restored = files.is_copied || marker.exists();
        gatekeeper.change(|admission| {
            let is_new = admission.inviter().is_none();
            let is_successor = is_new
                && matches!(
                    started_by,
                    StartedBy::Create {
                        is_key_old: true,
                        ..
                    }
                );
            if (is_restored && !is_new) || is_successor {
                admission.doubt(now_s);
            }
            admission.describe(SelfDescription {
                host: Some(crate::sys::host_name()),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                has_left: false,
            });
        });
        if let StartedBy::Create { key, label, .. } = &started_by {
            gatekeeper
                .change(|admission| found(admission, key, identity.node(), label.as_deref()))?;
        }

        if is_restored || matches!(started_by, StartedBy::Create { .. }) {
            gatekeeper
                .flush()
                .await
                .map_err(system("store the membership"))?;
            drop(fs::remove_file(marker));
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
            let stage = |admission: &Admission| (admission.membership(), admission.is_renewing());
            let (membership, is_renewing) = stage(&gatekeeper.read());
            self.refusal = match membership {
                _ if !self.is_asking => None,
                Membership::Refused(refusal) => Some(refusal),
                Membership::Expelled | Membership::InviterExpelled => Some(Refusal::Expelled),
                Membership::Member => gatekeeper.read().refusal(),
                Membership::Uninvited | Membership::Joining => None,
            };
            if self.refusal.is_some() {
                return;
            }
            let check = network::check(gatekeeper);
            let (level, msg) = match check.cause.zip(check.fix) {
                _ if membership == Membership::Joining => {
                    (Level::Info, "waiting for the inviter".to_owned())
                }
                _ if is_renewing => (
                    Level::Info,
                    "waiting for the inviter to renew the certificate".to_owned(),
                ),
                Some((cause, fix)) => (Level::Warn, format!("{cause}; {fix}")),
                None => (
                    Level::Info,
                    "this node is a member of the closed network".to_owned(),
                ),
            };
            handle.event_log().record(level, "life", msg);
            if membership == Membership::Member && !is_renewing {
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
            gatekeeper
                .until(|admission| stage(admission) != (membership, is_renewing))
                .await;
        }
    }

    /// Stores the statements that have arrived since the last write.
    pub(super) async fn close(&self) {
        if let Some(gatekeeper) = &self.gatekeeper
            && let Err(error) = gatekeeper.flush().await
        {
            tracing::warn!(%error, "failed to store the membership");
        }
    }

    /// Errors: `join` was refused.
    pub(super) fn result(&self) -> Result<(), RunError> {
        self.refusal.map_or(Ok(()), |it| Err(it.into()))
    }
}

/// The new name of the machine that runs `create`: its label, or else its host name unless it
/// `has_name`.
pub fn first_name(label: Option<&str>, has_name: bool) -> Option<String> {
    match label {
        Some(label) => Some(label.to_owned()),
        None if has_name => None,
        None => names::new_name(&crate::sys::host_name()).ok(),
    }
}

/// Makes the node an inviter with a name.
fn found(
    admission: &mut Admission,
    key: &NetworkKey,
    me: NodeId,
    label: Option<&str>,
) -> Result<(), AppointError> {
    let now_s = since_1970().as_secs();
    admission.learn(&key.first_charter());
    admission.appoint(now_s, key.permit(me))?;

    let record = admission.machine(me);
    if let Some(name) = first_name(label, record.name.is_some()) {
        let statement = key.rename(me, name, now_s.max(record.changed_s + 1));
        if let Err(error) = admission.accept(now_s, statement, None) {
            tracing::warn!(%error, "failed to name this machine");
        }
    }
    Ok(())
}

/// Sets the membership and the state of a stopped node aside. `config` lacks its invitation.
pub fn leave_network(dir: &StateDir, config: &Config) -> Result<(), RunError> {
    enter_network(dir, config, &StartedBy::Join)?;

    // The peers of an open network would bring the node back.
    for name in ["anchors", "anchors.previous"] {
        drop(fs::remove_file(dir.path().join(name)));
    }
    Ok(())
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
