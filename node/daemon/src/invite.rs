//! Invitations: everything that a new node needs to join a network, as one line of text.
//!
//! An invitation is untrusted input. It can name a network and its addresses, and propose limits;
//! it can never name programs, owners or paths. `code` is the format, and [`addresses`] chooses the
//! addresses.

pub mod addresses;
mod code;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod fuzz;
mod lock;
mod proposal;
#[cfg(test)]
mod tests;

use std::{
    fmt, fs,
    io::{self, Write},
    path::{self, Path, PathBuf},
};

use data_encoding::{BASE32_NOPAD, HEXLOWER};
use libp2p::{Multiaddr, pnet::PreSharedKey};
use opus_apps::pasted;
use opus_config::{
    Config,
    keys::{self, Key},
};
use opus_core::NodeId;
use opus_member::Ticket;
use opus_text::file::read_document;

pub use self::lock::InviteLock;
pub use self::{code::CodeError, proposal::Proposal};
pub use opus_config::JOINED_FILE;

/// The file next to [`JOINED_FILE`] that holds the key of a private network.
pub const KEY_FILE: &str = "joined.psk";

/// The file next to [`JOINED_FILE`] that holds the inviter and the secret of a ticket, in hex.
pub const TICKET_FILE: &str = "joined.ticket";

/// The file in the data directory that names the network of the state, and that name if it is open.
pub(crate) const NETWORK_FILE: &str = "network";
pub(crate) const OPEN_NETWORK: &str = "open";

/// Maximum addresses in an invitation.
pub const ADDRESSES_MAX: usize = 3;

/// The content of a code. Parse it with [`str::parse`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invite {
    /// Name of the network.
    pub network: String,
    /// One to three addresses of members, the best first. Each ends in `/p2p/ID`.
    pub addresses: Vec<Multiaddr>,
    /// The network's `market.authority`.
    pub authority: Option<[u8; 32]>,
    /// Whether the network needs a key.
    pub access: Access,
    /// The public key of a closed network.
    pub network_key: Option<[u8; 32]>,
    /// The ticket for that network. Its inviter has the first address.
    pub ticket: Option<Ticket>,
    /// Proposed settings; at most one for each key.
    pub proposals: Vec<Proposal>,
}

/// Whether a network needs a key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// It needs none.
    Open,
    /// It needs a key that the invitation does not contain.
    Private,
    /// It needs this key, which makes the invitation a secret.
    Key([u8; 32]),
}

/// The files that [`Invite::store`] wrote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    /// [`JOINED_FILE`], mode 0644.
    pub config: PathBuf,
    /// [`KEY_FILE`], mode 0600, if the invitation has a key.
    pub key: Option<PathBuf>,
    /// [`TICKET_FILE`], mode 0600, if the network is closed.
    pub ticket: Option<PathBuf>,
    /// [`KEY_FILE`], if it held the key of an earlier invitation and the new network is open.
    pub removed_key: Option<PathBuf>,
}

/// A file of an invitation cannot be written. That file is unchanged.
#[derive(Debug, thiserror::Error)]
#[error("cannot write {path}: {error}")]
pub struct StoreError {
    /// The file or its directory.
    pub path: PathBuf,
    /// The error of the system.
    pub error: io::Error,
}

impl Invite {
    /// The keys and values that the invitation sets, if its files are in `dir`.
    pub fn settings(&self, dir: &Path) -> Vec<(Key, toml::Value)> {
        let addresses: Vec<String> = self.addresses.iter().map(ToString::to_string).collect();
        let mut settings = vec![(keys::NETWORK.key, self.network.as_str().into())];
        if !addresses.is_empty() {
            settings.push((keys::BOOTSTRAP.key, addresses.into()));
        }
        for (key, public) in [
            (keys::MARKET_AUTHORITY.key, self.authority),
            (keys::NETWORK_KEY.key, self.network_key),
        ] {
            settings.extend(public.map(|it| (key, BASE32_NOPAD.encode(&it).to_lowercase().into())));
        }
        if let Access::Key(_) = self.access {
            settings.push((keys::PSK_FILE.key, path_setting(dir.join(KEY_FILE))));
        }
        if self.ticket.is_some() {
            settings.push((keys::TICKET_FILE.key, path_setting(dir.join(TICKET_FILE))));
        }
        settings.extend(
            self.proposals
                .iter()
                .map(|it| (it.key(), it.value().clone())),
        );
        settings
    }

    /// The text of [`JOINED_FILE`] in `dir`.
    pub fn to_toml(&self, dir: &Path) -> String {
        let head =
            "# From an invitation; the next one replaces this file. opus.toml overrides it.\n";
        let settings = self.settings(dir).into_iter();
        let lines = settings.map(|(key, value)| format!("{key} = {value}\n"));
        std::iter::once(head.to_owned()).chain(lines).collect()
    }

    /// Writes the invitation's files into `dir`, each atomically. Creates `dir` if necessary.
    ///
    /// Errors: [`StoreError`].
    pub fn store(&self, dir: &Path) -> Result<Stored, StoreError> {
        let created = opus_keys::sys::create_dir(dir, 0o755);
        created.map_err(|error| StoreError {
            path: dir.to_owned(),
            error,
        })?;

        let key = match self.access {
            Access::Key(key) => {
                let text = PreSharedKey::new(key).to_key_file();
                Some(replace(dir, KEY_FILE, &text, 0o600)?)
            }
            Access::Open | Access::Private => None,
        };
        let ticket = self.ticket.map(|it| {
            let text = HEXLOWER.encode(&[&it.inviter.0[..], &it.secret].concat());
            replace(dir, TICKET_FILE, &text, 0o600)
        });
        let ticket = ticket.transpose()?;
        let config = replace(dir, JOINED_FILE, &self.to_toml(dir), 0o644)?;
        // A private network keeps the file: the invitation may be a second one, without the key.
        let path = dir.join(KEY_FILE);
        let removed_key = (self.access == Access::Open && path.exists()).then_some(path);
        if let Some(path) = removed_key.clone() {
            fs::remove_file(&path).map_err(|error| StoreError { path, error })?;
        }
        Ok(Stored {
            config,
            key,
            ticket,
            removed_key,
        })
    }
}

impl Access {
    /// Reads the key file of a private network. Errors: it is unreadable, or has another format.
    pub fn from_key_file(path: &Path) -> io::Result<Self> {
        opus_config::identity::read_psk(path).map(Self::Key)
    }
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Open => "Open",
            Self::Private => "Private",
            Self::Key(_) => "Key(..)",
        })
    }
}

/// The files of the current invitation, for the case that the next one is refused.
#[derive(PartialEq, Eq)]
#[expect(missing_debug_implementations, reason = "holds secret keys")]
pub struct Backup([(&'static str, Option<String>); 3]);

impl Backup {
    pub fn of(dir: &Path) -> Self {
        let names = [KEY_FILE, TICKET_FILE, JOINED_FILE];
        Self(names.map(|name| (name, read_document(&dir.join(name)).ok())))
    }

    /// Puts these files back in place of `stored`, unless another command has replaced those.
    pub fn restore(self, dir: &Path, stored: &Self) -> Result<(), StoreError> {
        let failed = |error| StoreError {
            path: dir.to_owned(),
            error,
        };
        let _lock = InviteLock::acquire(dir).map_err(failed)?;
        if Self::of(dir) != *stored {
            return Ok(());
        }

        for (name, text) in self.0 {
            let path = dir.join(name);
            if let Some(text) = text {
                let mode = if name == JOINED_FILE { 0o644 } else { 0o600 };
                replace(dir, name, &text, mode)?;
            } else if path.exists() {
                fs::remove_file(&path).map_err(|error| StoreError { path, error })?;
            }
        }
        Ok(())
    }
}

/// Marks the state of an open node that is about to accept an invitation, so that it stays behind.
///
/// `config` lacks that invitation. The node may be running, and may belong to another user.
pub fn record_open_network(config: &Config) -> Result<(), StoreError> {
    let is_open = config.net.network_key.is_none() && config.net.psk_file.is_none();
    let dir = &config.data_dir;
    if is_open && dir.exists() && !dir.join(NETWORK_FILE).exists() {
        replace(dir, NETWORK_FILE, OPEN_NETWORK, 0o644)?;
    }
    Ok(())
}

/// Reads a [`TICKET_FILE`]. Errors: it is unreadable, or has another format.
pub(crate) fn read_ticket(path: &Path) -> io::Result<Ticket> {
    let bytes = HEXLOWER
        .decode(pasted::bare(&read_document(path)?).as_bytes())
        .map_err(io::Error::other)?;
    let (inviter, secret) = bytes
        .split_first_chunk()
        .ok_or(io::ErrorKind::InvalidData)?;
    Ok(Ticket {
        inviter: NodeId(*inviter),
        secret: secret.try_into().map_err(|_| io::ErrorKind::InvalidData)?,
    })
}

fn path_setting(file: PathBuf) -> toml::Value {
    let file = path::absolute(&file).unwrap_or(file);
    file.to_string_lossy().as_ref().into()
}

fn replace(dir: &Path, name: &str, text: &str, mode: u32) -> Result<PathBuf, StoreError> {
    let path = dir.join(name);
    let write = || {
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(text.as_bytes())?;
        file.as_file()
            .set_permissions(opus_keys::sys::permissions(mode))?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        fs::File::open(dir)?.sync_all()
    };
    match write() {
        Ok(()) => Ok(path),
        Err(error) => Err(StoreError { path, error }),
    }
}
