//! The configuration of a running node, and how it changes.
//!
//! `reload`, SIGHUP and `limit` validate first, and then publish a new [`Config`]. Each part of the
//! node follows it by [`Settings::watch`]. Keys that need a restart keep their first values.

use std::{
    io,
    net::{SocketAddr, TcpListener},
    path::{self, Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use opus_ipc::message::{LimitsSet, Reloaded};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
    task::AbortHandle,
};

use crate::{
    config::{
        Config, ConfigError, Gate, GateScheme, MergedConfig, Sources,
        keys::{self, KEYS, Key},
        owner::{self, Change},
    },
    state::{StateDir, StateError},
};

/// The file in the data directory that names the node's socket, for `--data-dir` of clients.
const SOCKET_FILE: &str = "socket.path";

/// The signals since [`catch_hangups`], until [`Settings::reload_on_hangup`] takes them.
static EARLY_HANGUPS: Mutex<Option<Signal>> = Mutex::new(None);

/// The configuration in force. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Settings(Arc<SettingsState>);

#[derive(Debug)]
struct SettingsState {
    sources: Sources,
    config: watch::Sender<Arc<Config>>,
    /// The values of `config`, with their origins. Locked for the whole of a change.
    merged: Mutex<MergedConfig>,
}

/// Why `limit` failed. Nothing has changed.
#[derive(Debug, thiserror::Error)]
pub enum LimitError {
    /// The new values contradict others.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// `owner.toml` cannot be written.
    #[error(transparent)]
    Store(#[from] StateError),
}

impl Settings {
    /// Reads all sources. Errors: [`ConfigError`].
    pub fn load(mut sources: Sources) -> Result<Self, ConfigError> {
        let (config, merged) = Config::load(&sources)?;
        sources.owner_dir = Some(config.data_dir.clone());
        Ok(Self(Arc::new(SettingsState {
            sources,
            config: watch::Sender::new(Arc::new(config)),
            merged: Mutex::new(merged),
        })))
    }

    /// The configuration in force.
    pub fn current(&self) -> Arc<Config> {
        Arc::clone(&self.0.config.borrow())
    }

    /// Follows the configuration in force. Keys that need a restart keep their first values.
    pub fn watch(&self) -> watch::Receiver<Arc<Config>> {
        self.0.config.subscribe()
    }

    /// The values in force, with their origins. Blocks during a change.
    pub fn merged(&self) -> MergedConfig {
        self.lock().clone()
    }

    /// Reads all sources again, without applying them. Blocks. Errors: [`ConfigError`].
    pub fn read_sources(&self) -> Result<MergedConfig, ConfigError> {
        // A second read of a pipe would block, or silently drop all its settings.
        if let Some(path) = &self.0.sources.file
            && self.0.sources.has_pipe()
        {
            let error = io::Error::other("it is a pipe, which can be read only once");
            let path = path.clone();
            return Err(ConfigError::Read { path, error });
        }
        Ok(Config::load(&self.0.sources)?.1)
    }

    /// Reads all sources again, and applies the live keys. Blocks.
    ///
    /// Errors: [`ConfigError`]; nothing has changed.
    pub fn reload(&self) -> Result<Reloaded, ConfigError> {
        let mut in_force = self.lock();
        let loaded = self.read_sources()?;
        // Ignoring a mistyped key would restore the default of the intended one.
        loaded.layers.refuse_newly_unknown(&in_force.layers)?;
        let layers = in_force.layers.updated(&loaded.layers);
        let (config, merged) = Config::of_layers(layers, &self.0.sources.directories)?;
        probe_gateways(&self.current(), &config, &merged)?;
        // Keys that merely follow from another key are left out.
        let restart = names(|key| {
            merged.value(key) != loaded.value(key)
                && merged.layers.value(key) != loaded.layers.value(key)
        });
        let changed = self.publish(&mut in_force, config, merged);
        drop(in_force);
        for warning in &loaded.warnings {
            tracing::warn!("{warning}");
        }
        tracing::info!(?changed, "reloaded the configuration");
        if !restart.is_empty() {
            tracing::warn!(keys = ?restart, "these settings take effect at the next start");
        }
        Ok(Reloaded {
            changed,
            restart,
            warnings: loaded.warnings,
        })
    }

    /// Stores `changes` in `owner.toml` and applies them. Reads no configuration file. Blocks.
    ///
    /// Errors: [`LimitError`].
    pub fn set_limits(&self, dir: &StateDir, changes: &[Change]) -> Result<LimitsSet, LimitError> {
        let mut in_force = self.lock();
        let data_dir = self.current().data_dir.clone();
        let mut layers = in_force.layers.clone();
        owner::apply(&mut layers, &data_dir, changes);
        let (config, merged) = Config::of_layers(layers, &self.0.sources.directories)?;
        let text = owner::changed_file(&in_force.layers, &data_dir, changes);
        dir.replace(owner::FILE, text.as_bytes())?;
        let overridden = names(|key| {
            let differs = |(changed, value): &Change| {
                changed == key && value.is_some() && value.as_ref() != merged.value(key)
            };
            changes.iter().any(differs)
        });
        let in_effect = self.publish(&mut in_force, config, merged);
        drop(in_force);
        tracing::info!(changed = ?in_effect, "the owner set limits");
        Ok(LimitsSet {
            changed: in_effect,
            overridden,
        })
    }

    /// Reloads the configuration on each SIGHUP, including one since [`catch_hangups`].
    pub fn reload_on_hangup(&self) -> io::Result<AbortHandle> {
        let early = EARLY_HANGUPS.lock().ok().and_then(|mut it| it.take());
        let mut hangups = early.map_or_else(|| signal(SignalKind::hangup()), Ok)?;
        let settings = self.clone();
        let task = tokio::spawn(async move {
            while hangups.recv().await.is_some() {
                let settings = settings.clone();
                if let Ok(Err(error)) = tokio::task::spawn_blocking(move || settings.reload()).await
                {
                    tracing::error!(%error, "failed to reload the configuration; nothing changed");
                }
            }
        });
        Ok(task.abort_handle())
    }

    /// Records the socket's path in the data directory. Call it while holding the directory's lock.
    pub fn record_socket(&self, dir: &StateDir) {
        let Ok(socket) = path::absolute(&self.current().socket) else {
            return;
        };
        if recorded_socket(dir.path()).as_ref() != Some(&socket)
            && let Err(error) = dir.replace(SOCKET_FILE, socket.to_string_lossy().as_bytes())
        {
            tracing::info!(%error, "clients need --socket to find this node");
        }
    }

    /// Puts a configuration in force. Returns the keys that changed.
    fn publish(
        &self,
        in_force: &mut MergedConfig,
        config: Config,
        merged: MergedConfig,
    ) -> Vec<String> {
        // A profile's traffic limit exempts the local network; the same value from the owner
        // does not.
        let is_exempt = |of: &MergedConfig, key: &Key| {
            [
                keys::LIMITS_UP.key,
                keys::LIMITS_DOWN.key,
                keys::LIMITS_MONTH.key,
            ]
            .contains(key)
                && of.is_from_profile(key)
        };
        let changed = names(|key| {
            in_force.value(key) != merged.value(key)
                || is_exempt(in_force, key) != is_exempt(&merged, key)
        });
        *in_force = merged;
        if *self.current() != config {
            self.0.config.send_replace(Arc::new(config));
        }
        changed
    }

    fn lock(&self) -> MutexGuard<'_, MergedConfig> {
        self.0.merged.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Keeps SIGHUP from killing the process, before it has a configuration or a runtime.
///
/// If this fails, [`Settings::reload_on_hangup`] tries again and reports the error.
pub fn catch_hangups() {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    if let Ok(mut early) = EARLY_HANGUPS.lock()
        && early.is_none()
        && let Ok(runtime) = builder.enable_io().build()
    {
        // The handler belongs to the process, and outlives this runtime.
        let _context = runtime.enter();
        *early = signal(SignalKind::hangup()).ok();
    }
}

/// The socket of the last node that ran in `data_dir`. Another node may have that socket now.
pub fn recorded_socket(data_dir: &Path) -> Option<PathBuf> {
    opus_text::file::read_document(&data_dir.join(SOCKET_FILE))
        .ok()
        .map(PathBuf::from)
}

fn names(select: impl Fn(&Key) -> bool) -> Vec<String> {
    let selected = KEYS.iter().filter(|key| select(key));
    selected.map(|key| key.name.to_owned()).collect()
}

/// Checks that the new gateways can listen, once the removed ones have closed.
fn probe_gateways(old: &Config, new: &Config, merged: &MergedConfig) -> Result<(), ConfigError> {
    let (old, new) = (&old.frontends.gateway, &new.frontends.gateway);
    let redirects = old.iter().any(|it| it.url.scheme == GateScheme::Https);
    let mut probes = Vec::new();
    for (index, gate) in new.iter().enumerate().filter(|(_, it)| !old.contains(it)) {
        let listen = gate.url.listen;
        let is_shared = |it: &Gate| it.url.scheme != GateScheme::Tcp && it.url.listen == listen;
        if is_shared(gate) && old.iter().chain(&new[..index]).any(is_shared) {
            continue;
        }
        let conflicts = |other: &Gate| other != gate && overlap(other.url.listen, listen);
        let stays = |other: &Gate| conflicts(other) && !(is_shared(gate) && is_shared(other));
        let is_held = old.iter().any(conflicts) || redirects && listen.port() == 80;
        let is_vacated = is_held && !new.iter().any(stays);
        // The node still holds the port, but the machine may lack the address.
        let port = if is_vacated { 0 } else { listen.port() };
        let mut address = listen;
        address.set_port(port);
        probes.push(TcpListener::bind(address).map_err(|error| {
            let problem = format!("cannot listen on {listen}: {error}");
            merged.invalid(&keys::GATEWAY, problem)
        })?);
    }
    drop(probes);
    Ok(())
}

/// Whether two listeners exclude each other. `[::]` also covers IPv4.
fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let covers = |wide: SocketAddr, other: SocketAddr| {
        wide.ip().is_unspecified() && (wide.is_ipv6() || other.is_ipv4())
    };
    a.port() == b.port() && (a.ip() == b.ip() || covers(a, b) || covers(b, a))
}
