//! The steps of an installation, which `service install`, `create`, `join` and `restore` share.

use std::{fs, path::PathBuf, time::Duration};

use opus_config::{BaseDirectories, Config, Sources};
use opus_daemon::{
    backup::NodePlaces,
    invite::{Backup, Invite, InviteLock, record_open_network},
    systemd::Scope,
};
use opus_ipc::{
    client::Client,
    message::{NodeStatus, Status, Verdict},
};

use super::{
    checked_config, config, config_dir, directories, hand_over, manager::Manager, sources_of, unit,
};
use crate::{
    executor::blocking,
    exit::{Exit, Failure},
    join, network_key,
    output::print_error,
    places::{STATE_DIR, places_for},
};

/// Checks of the new node, half a second apart, until it has a peer.
const STATUS_CHECKS: u32 = 30;

/// An instance of systemd in which this user may install the service.
#[derive(Debug)]
pub(crate) struct Installer {
    scope: Scope,
    manager: Manager,
    pub(crate) config_dir: PathBuf,
}

/// The result of [`Installer::write`].
#[derive(Debug)]
pub(crate) struct InstalledUnit {
    pub(crate) config: Config,
    pub(super) unit: String,
    pub(super) file: PathBuf,
}

impl Installer {
    /// Changes nothing. `foreground`: the command to suggest if systemd does not run.
    pub(super) fn new(scope: Scope, foreground: &str) -> Result<Self, Failure> {
        let manager = Manager::find(scope)?;
        manager.require_running(foreground)?;
        manager.require_rights()?;
        manager.require_own_unit()?;
        if scope == Scope::System {
            // The service and all clients read the new directories, whatever root's umask.
            crate::sys::let_all_read_new_files();
        }

        let config_dir = config_dir(scope)?;
        Ok(Self {
            scope,
            manager,
            config_dir,
        })
    }

    /// The settings of the service, or of the node that [`Self::adopt_node`] would move there.
    pub(crate) fn sources(&self) -> Result<Sources, Failure> {
        let adopted = match self.scope {
            Scope::System => hand_over::find()?,
            Scope::User => None,
        };
        Ok(adopted.unwrap_or_else(|| sources_of(directories(self.scope))))
    }

    /// The directories of the service in `network`.
    pub(crate) fn places(&self, network: &str) -> Result<NodePlaces, Failure> {
        if self.scope == Scope::User {
            return places_for(sources_of(directories(self.scope)), network);
        }

        let key_dir = network_key::key_dir(&BaseDirectories::of_process());
        Ok(NodePlaces {
            config_dir: self.config_dir.clone(),
            key_dir: key_dir.unwrap_or_else(|| self.config_dir.clone()),
            data_dir: STATE_DIR.into(),
            home: None,
        })
    }

    /// Stops a node that was started by hand, so that the service continues with its identity.
    pub(crate) fn adopt_node(&self) -> Result<(), Failure> {
        match self.scope {
            Scope::System => hand_over::find()?.map_or(Ok(()), |sources| {
                let places = |network: &str| self.places(network);
                hand_over::run(&sources, &self.config_dir, places, |new| {
                    self.take_over(new)
                })
            }),
            // A user's service has the same directories.
            Scope::User => {
                let config = config(directories(self.scope), None, &self.config_dir);
                config.map_or(Ok(()), |config| join::stop_node(&config.data_dir))
            }
        }
    }

    /// Gives restored files to the service's user.
    pub(crate) fn take_over(&self, places: &NodePlaces) -> Result<(), Failure> {
        self.manager.create_accounts()?;
        self.manager.give_to_service(&places.data_dir)?;

        let files = fs::read_dir(&places.config_dir)
            .into_iter()
            .flatten()
            .flatten();
        for file in files {
            let name = file.file_name().to_string_lossy().into_owned();
            let is_private = file
                .metadata()
                .is_ok_and(|file| file.is_file() && opus_keys::sys::mode(&file) & 0o044 == 0);
            if is_private && !opus_daemon::backup::KEY_FILES.contains(&name.as_str()) {
                self.manager.give_to_service(&file.path())?;
            }
        }
        Ok(())
    }

    /// Stores `invite`, and writes the unit.
    pub(crate) fn write(&self, invite: Option<&Invite>) -> Result<InstalledUnit, Failure> {
        let dir = &self.config_dir;
        let config = config(directories(self.scope), invite, dir)?;
        let unit = unit(self.scope, &config)?;
        self.manager.create_accounts()?;

        if let Some(invite) = invite {
            let _lock = InviteLock::acquire(dir).map_err(Failure::cannot("lock", dir))?;
            // A user's data directory depends on the network.
            if let Ok(old) = super::config(directories(self.scope), None, dir) {
                join::keep_limits(&old.data_dir, &config.data_dir)?;
                record_open_network(&old)?;
            }

            let stored = invite.store(dir)?;
            for secret in stored.key.iter().chain(&stored.ticket) {
                self.manager.give_to_service(secret)?;
            }
            if let Some(key) = stored.removed_key {
                let key = key.display();
                print_error(&format!("removed {key}, the key of the previous network"));
            }
        }

        let file = self.manager.write_unit(&unit)?;
        Ok(InstalledUnit {
            config,
            unit: unit.text(),
            file,
        })
    }

    /// Starts or restarts the service. Returns when its socket answers.
    pub(crate) fn restart(&self) -> Result<(), Failure> {
        self.manager.start()
    }

    /// [`Self::write`] and [`Self::restart`].
    pub(crate) fn start(&self, invite: Option<&Invite>) -> Result<Config, Failure> {
        let installed = self.write(invite)?;
        self.restart().map(|()| installed.config)
    }

    /// `join --service`. A refused code leaves the earlier settings in force.
    pub(crate) fn join(&self, invite: &Invite) -> Result<Exit, Failure> {
        checked_config(self.scope, Some(invite))?;
        self.adopt_node()?;

        let earlier = Backup::of(&self.config_dir);
        let had_network = self.config_dir.join(opus_config::JOINED_FILE).exists();
        let config = self.start(Some(invite))?;
        let stored = Backup::of(&self.config_dir);

        let status = blocking(async { Ok(settled_status(&config).await) })?;
        if let Some(cause) = status.as_ref().and_then(refusal) {
            earlier.restore(&self.config_dir, &stored)?;
            if had_network {
                self.take_over(&self.places(&config.network)?)?;
                self.start(None)?;
            } else {
                self.manager.remove()?;
            }
            let state = if had_network {
                "the service runs in its earlier network"
            } else {
                "the service is uninstalled, and keeps its identity"
            };
            let help = format!("repeat this command with a new code; {state}");
            return Err(Failure::new(Exit::Denied, cause).help(help));
        }

        let is_waiting = status
            .as_ref()
            .is_none_or(|status| status.membership.as_deref() == Some("joining"));
        self.explain(&config, status);
        Ok(if is_waiting {
            Exit::TimedOut
        } else {
            Exit::Done
        })
    }

    /// Reports the verdict of the new node, and the next steps.
    pub(crate) fn report(&self, config: &Config) -> Result<(), Failure> {
        let status = blocking(async { Ok(settled_status(config).await) })?;
        self.explain(config, status);
        Ok(())
    }

    fn explain(&self, config: &Config, status: Option<Status>) {
        print_error(&match status {
            None => format!(
                "the service runs, but does not answer at {}",
                config.socket.display()
            ),
            Some(Status {
                cause: Some(cause), ..
            }) => format!("the service runs, but: {cause}\n  try: opus-node doctor"),
            Some(Status {
                network,
                peers,
                page,
                ..
            }) => format!(
                "the service is ok: network {network}, connected peers: {peers}{}",
                page.map_or_default(|url| format!("; its page is {url}"))
            ),
        });
        self.manager
            .advice()
            .iter()
            .for_each(|line| print_error(line));
    }
}

/// The cause if the inviter has refused the node's code, or the node is expelled.
fn refusal(status: &Status) -> Option<&str> {
    let cause = status.cause.as_deref()?;
    let is_refused = cause.starts_with(opus_api::service::network::REFUSED);
    (is_refused || status.membership.as_deref() == Some("expelled")).then_some(cause)
}

/// The status of the new node. Waits for its first peer, if it has nodes to dial.
async fn settled_status(config: &Config) -> Option<Status> {
    let mut checks = tokio::time::interval(Duration::from_millis(500));
    let mut last: Option<Status> = None;
    for _ in 0..STATUS_CHECKS {
        checks.tick().await;
        let ask = async {
            let client =
                Client::connect_any_version(std::slice::from_ref(&config.socket), "opus-node");
            client.await.ok()?.call(&NodeStatus {}).await.ok()
        };
        let answer = tokio::time::timeout(Duration::from_secs(5), ask).await;
        last = answer.ok().flatten();

        let is_settled = |status: &Status| {
            let is_connected = status.peers > 0 && status.verdict == Verdict::Ok;
            config.net.bootstrap.is_empty() || is_connected || refusal(status).is_some()
        };
        if last.as_ref().is_none_or(is_settled) {
            break;
        }
    }
    last
}
