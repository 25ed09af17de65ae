//! Finds the socket of the node that the options select.
//!
//! `--socket` names it, and no configuration is read. `--data-dir` means the node that runs in that
//! directory, wherever its socket is. Otherwise, the valid part of the configuration decides, and
//! the user's node comes before the system's.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use opus_config::{
    ConfigError, MergedConfig, Origin,
    keys::{self, Key},
    layers::Values,
    settings::recorded_socket,
    socket_in,
};
use opus_ipc::{
    client::{self, Client, ConnectError},
    endpoint::SYSTEM_DIR,
    message::{NodeConfig, NodeStatus},
};

use super::{
    args::{Global, NodeArgs},
    exit::Failure,
    sources::sources,
};

/// Longest pause between dials, so that a live feed finds its restarted node soon.
const REDIAL_PAUSE_MAX: Duration = Duration::from_millis(250);

/// The sockets to try, in order.
#[derive(Debug)]
pub(super) struct SocketSearch {
    candidates: Vec<Candidate>,
    /// An error in the configuration, which may hide the node's socket.
    problem: Option<ConfigError>,
}

#[derive(Debug)]
struct Candidate {
    socket: PathBuf,
    /// If present, the node at the socket counts only if it runs in this directory.
    data_dir: Option<PathBuf>,
}

impl SocketSearch {
    /// Errors: a setting that locates the node is invalid.
    pub(super) fn new(global: &Global) -> Result<Self, Failure> {
        let (merged, problem) = locate(global)?;
        Ok(Self {
            candidates: candidates(global, &merged),
            problem,
        })
    }

    /// Connects to the first node that matches.
    pub(super) async fn connect(self, config: &client::Config) -> Result<Client, Failure> {
        let mut tried = Vec::new();
        let mut cause = io::Error::from(crate::sys::Errno::NOENT);
        for Candidate { socket, data_dir } in self.candidates {
            let name = socket.display().to_string();
            if tried.contains(&name) {
                continue;
            }
            let dial = Box::new(client::Paths::new(vec![socket.clone()]));
            match (Client::with(dial, config.clone()).await, data_dir) {
                (Ok(client), None) => return Ok(client),
                (Ok(client), Some(dir)) if runs_in(&client, &dir).await => return Ok(client),
                // Another node; the error must not claim that it is silent.
                (Ok(_) | Err(ConnectError::Protocol(_)), Some(_)) => continue,
                (Err(ConnectError::OlderNode { .. }), Some(dir))
                    if !serves(socket.clone(), &dir).await =>
                {
                    continue;
                }
                (Err(ConnectError::NoNode { error, .. }), _) => {
                    if cause.kind() == io::ErrorKind::NotFound {
                        cause = error;
                    }
                }
                (Err(error), _) => return Err(error.into()),
            }
            tried.push(name);
        }
        let (at, error) = (tried.join(", "), cause);
        let mut failure = Failure::from(ConnectError::NoNode { at, error });
        if let Some(problem) = self.problem {
            failure.message = format!(
                "{}; the configuration is invalid: {problem}",
                failure.message
            );
        }
        Err(failure)
    }
}

/// The settings of a command's client; `patience` is for a node that goes away later.
pub(super) fn client_config(patience: Duration) -> client::Config {
    client::Config {
        patience,
        pause_max: REDIAL_PAUSE_MAX,
        ..client::Config::new("opus-node")
    }
}

/// The valid settings for a client, and the first error among the others.
///
/// Errors: `--config` cannot be read, or the network, the socket or the data directory is invalid.
pub(super) fn locate(global: &Global) -> Result<(MergedConfig, Option<ConfigError>), Failure> {
    let mut sources = sources(global, &NodeArgs::default(), Values::new())?;
    if global.socket.is_some() {
        (sources.files, sources.file) = (Vec::new(), None);
        sources.variables.clear();
    }
    let (merged, errors) = opus_config::load_leniently(&sources);
    let has_socket = merged.layers.value(&keys::SOCKET).is_some();
    let mut problem = None;
    for error in errors {
        let is_fatal = match &error {
            ConfigError::Value {
                origin: Origin::Flag,
                ..
            } => true,
            ConfigError::Value { key, .. } => {
                let moves_default = key == keys::NETWORK.name || key == keys::DATA_DIR.name;
                key == keys::SOCKET.name || (!has_socket && moves_default)
            }
            ConfigError::Read { path, .. } => global.config.as_ref() == Some(path),
            ConfigError::Toml { .. } | ConfigError::Strict(_) => false,
            // The system's node needs no home.
            ConfigError::NoHome => continue,
        };
        if is_fatal {
            return Err(error.into());
        }
        problem.get_or_insert(error);
    }
    Ok((merged, problem))
}

fn candidates(global: &Global, merged: &MergedConfig) -> Vec<Candidate> {
    let is_named =
        |key: &Key| matches!(merged.origin(key), Some(Origin::Flag | Origin::Variable(_)));
    let any_node = |socket| Candidate {
        socket,
        data_dir: None,
    };
    let network = &merged.of(&keys::NETWORK);
    let configured = merged.get(&keys::SOCKET);
    let system = socket_in(SYSTEM_DIR.as_ref(), network);
    if global.socket.is_some() || (is_named(&keys::SOCKET) && global.data_dir.is_none()) {
        return configured.into_iter().map(any_node).collect();
    }
    let Some(dir) = &merged.get(&keys::DATA_DIR) else {
        return vec![any_node(configured.unwrap_or(system))];
    };
    let in_dir = |socket| Candidate {
        socket,
        data_dir: Some(dir.clone()),
    };
    let recorded = recorded_socket(dir);
    if is_named(&keys::DATA_DIR) {
        // A socket below the directory needs no proof, and a container could give none.
        let mut below = vec![socket_in(&dir.join("run"), network)];
        let files = fs::read_dir(dir.join("run"))
            .into_iter()
            .flatten()
            .flatten();
        let paths = files.map(|file| file.path());
        below.extend(paths.filter(|path| path.extension().is_some_and(|it| it == "sock")));
        let elsewhere = recorded.into_iter().chain(configured).chain([system]);
        let below = below.into_iter().map(any_node);
        return below.chain(elsewhere.map(in_dir)).collect();
    }
    let mut candidates: Vec<Candidate> = configured.into_iter().map(any_node).collect();
    candidates.extend(recorded.map(in_dir));
    if merged.layers.value(&keys::SOCKET).is_none() {
        candidates.push(any_node(system));
    }
    candidates
}

/// Whether `socket` leads to the node in `data_dir`, whatever its version.
async fn serves(socket: PathBuf, data_dir: &Path) -> bool {
    match Client::connect_any_version(&[socket], "opus-node").await {
        Ok(client) => runs_in(&client, data_dir).await,
        Err(_) => false,
    }
}

/// Whether `data_dir` is the data directory of the node behind `client`.
async fn runs_in(client: &Client, data_dir: &Path) -> bool {
    if let Ok(config) = client.call(&NodeConfig {}).await {
        let theirs = config
            .path(keys::DATA_DIR.name)
            .and_then(|it| it.canonicalize().ok());
        return theirs.is_some() && theirs == data_dir.canonicalize().ok();
    }
    // `status` and `drain` must also find a node without that method. The lock names its process.
    let holder = opus_text::file::read_document(&data_dir.join("lock")).unwrap_or_default();
    let status = client.call(&NodeStatus {}).await;
    status.is_ok_and(|status| holder.trim().parse() == Ok(status.pid))
}
