//! The local effects of `join`: it stores the invitation, and carries over the owner's limits.

use std::{
    fs::{self, File, TryLockError},
    path::{Path, PathBuf},
    time::Duration,
};

use opus_config::{Config, Sources, keys, owner, state::StateDir};
use opus_daemon::{
    backup::free_path,
    invite::{Access, Invite, InviteLock, JOINED_FILE, KEY_FILE, TICKET_FILE, record_open_network},
};
use opus_ipc::message::NodeDrain;
use tokio::time::{sleep, timeout};

use super::{
    args::Global,
    connect::connect_any_version,
    executor::blocking,
    exit::{Exit, Failure},
    output::note,
};

/// The default limit of a drain, and time for the exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(40);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The data directory and the socket of a node.
struct NodePaths {
    data_dir: PathBuf,
    socket: PathBuf,
}

/// Errors: `invite` lacks the key of its private network. The node would reach no member, and would
/// meanwhile admit any node without that key.
pub(super) fn require_shared_key(invite: &Invite, has_own_key: bool) -> Result<(), Failure> {
    if invite.access != Access::Private || has_own_key {
        return Ok(());
    }

    let failure = Failure::failed("the network is private, and the code has no key").unchanged();
    Err(failure.help("set psk_file, or ask for a code from `opus-node invite --with-key`"))
}

/// Locks `dir` for [`store`]. A command that is refused does not create it.
pub(super) fn lock(invite: &Invite, dir: &Path, sources: &Sources) -> Result<InviteLock, Failure> {
    if !dir.exists() {
        NodePaths::of(sources, Some(invite)).require_unused(sources)?;
    }
    InviteLock::acquire(dir).map_err(Failure::cannot("lock", dir))
}

/// Stores `invite` in `dir` for the node of `sources`, and reports each change. Returns the file.
///
/// Errors: that node runs already, and nothing has changed; or a file cannot be written.
pub(super) fn store(invite: &Invite, dir: &Path, sources: &Sources) -> Result<PathBuf, Failure> {
    let old = NodePaths::of(sources, None);
    let new = NodePaths::of(sources, Some(invite));
    new.require_unused(sources)?;
    keep_limits(&old.data_dir, &new.data_dir)?;
    if let Ok((config, _)) = Config::load(&sources.clone().without_pipe()) {
        record_open_network(&config)?;
    }

    let stored = invite.store(dir)?;
    note(&format!(
        "joining {}; `opus-node run` finds these settings in {}",
        invite.network,
        stored.config.display()
    ));
    if let Some(key) = stored.removed_key {
        let key = key.display();
        note(&format!("removed {key}, the key of the previous network"));
    }
    if old.data_dir != new.data_dir && old.is_in_use() {
        note(&format!(
            "your node of the previous network still runs; to stop it: opus-node --socket {} drain",
            old.socket.display()
        ));
    }
    Ok(stored.config)
}

/// Copies the settings of `limit` to the data directory of a new network, unless it has its own.
///
/// Errors: the copy fails. A node must not start without the limits of its owner.
pub(super) fn keep_limits(old_dir: &Path, new_dir: &Path) -> Result<(), Failure> {
    let (old, new) = (old_dir.join(owner::FILE), new_dir.join(owner::FILE));
    if old == new || !old.exists() {
        return Ok(());
    }
    let (from, to) = (old.display(), new.display());
    if new.exists() {
        note(&format!(
            "this network has its own limits in {to}; those in {from} do not apply"
        ));
        return Ok(());
    }
    let copy = || -> anyhow::Result<()> {
        let limits = opus_text::file::read_document(&old)?;
        Ok(StateDir::open(new_dir)?.replace(owner::FILE, limits.as_bytes())?)
    };
    copy().map_err(|error| {
        let message = format!("cannot copy your limits from {from}: {error}; nothing has changed");
        Failure::failed(message)
    })?;
    note(&format!("keeping your limits: copied {from} to {to}"));
    Ok(())
}

impl NodePaths {
    /// The paths of the node of `sources`: now, or once `invite` has replaced the stored one.
    fn of(sources: &Sources, invite: Option<&Invite>) -> Self {
        let mut sources = sources.clone().without_pipe();
        if let Some(invite) = invite {
            sources = without_invitations(sources);
            // Only the network's name affects the paths, and the owner's sources override it.
            let (own, _) = opus_config::load_leniently(&sources);
            if own.layers.value(&keys::NETWORK).is_none() {
                let network = invite.network.as_str();
                sources.flags.insert(keys::NETWORK.key, network.into());
            }
        }
        let (merged, _) = opus_config::load_leniently(&sources);
        Self {
            data_dir: merged.get(&keys::DATA_DIR).unwrap_or_default(),
            socket: merged.get(&keys::SOCKET).unwrap_or_default(),
        }
    }

    fn require_unused(&self, sources: &Sources) -> Result<(), Failure> {
        // A piped configuration may set other paths, but it can be read only once.
        if !sources.has_pipe() && self.is_in_use() {
            let message = format!(
                "cannot join: a node already runs in {} or at {}; nothing has changed",
                self.data_dir.display(),
                self.socket.display()
            );
            let help = "stop that node (Ctrl-C or opus-node drain), then repeat this command";
            return Err(Failure::failed(message).help(help));
        }
        Ok(())
    }

    /// Whether a node holds the lock of the data directory or of the socket.
    fn is_in_use(&self) -> bool {
        let mut socket_lock = self.socket.clone().into_os_string();
        socket_lock.push(".lock");
        let locks = [self.data_dir.join("lock"), socket_lock.into()];
        locks.iter().any(|path| is_locked(path))
    }
}

/// Drains the node that runs in `data_dir`, if one does, and waits for its end.
pub(super) fn stop_node(data_dir: &Path) -> Result<(), Failure> {
    let lock = data_dir.join("lock");
    if !is_locked(&lock) {
        return Ok(());
    }

    let global = Global {
        data_dir: Some(data_dir.to_owned()),
        ..Global::default()
    };
    blocking(async {
        // A node that is stopping by itself takes no more calls.
        if let Ok(client) = connect_any_version(&global).await {
            drop(client.call(&NodeDrain { ms: None }).await);
        }

        let ended = async {
            while is_locked(&lock) {
                sleep(STOP_POLL_INTERVAL).await;
            }
        };
        timeout(STOP_TIMEOUT, ended).await.map_err(|_| {
            let message = format!("the node in {} does not stop", data_dir.display());
            Failure::new(Exit::TimedOut, message).help("stop it, then repeat this command")
        })
    })
}

fn is_locked(path: &Path) -> bool {
    File::open(path)
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// The sources without any stored invitation, and without a pipe.
pub(super) fn without_invitations(mut sources: Sources) -> Sources {
    sources.files.retain(|path| !path.ends_with(JOINED_FILE));
    sources.without_pipe()
}

/// The directory of `joined.toml`.
pub(super) fn config_dir(sources: &Sources) -> Result<PathBuf, Failure> {
    sources.directories.config_dir().ok_or_else(|| {
        Failure::usage("there is no home directory for joined.toml; set HOME or XDG_CONFIG_HOME")
    })
}

/// Renames the files of the invitation in `dir`. Returns their new paths.
pub(super) fn set_aside(dir: &Path, suffix: &str) -> Result<Vec<PathBuf>, Failure> {
    let mut moved = Vec::new();
    for path in [TICKET_FILE, KEY_FILE, JOINED_FILE].map(|name| dir.join(name)) {
        if path.exists() {
            let aside = free_path(&path, suffix);
            fs::rename(&path, &aside).map_err(Failure::cannot("move", &path))?;
            moved.push(aside);
        }
    }
    Ok(moved)
}
