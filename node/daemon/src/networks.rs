//! Keeps the state of each network apart, although all may have the same name and data directory.
//!
//! The file `network` names the network that the state belongs to. On entering another one, the
//! state moves to `networks/NAME/`, and it returns with the node. Each step can be repeated, so
//! the next start completes an interrupted move. A node that closes its own network keeps the
//! state, whereas an invitation leads to the network of other people.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use opus_config::{
    Config,
    identity::read_psk,
    state::{self, CONTENT_DIR, PROGRAMS_DIR, StateDir},
};
use opus_member::ClosedNetwork;
use opus_runtime::admission::FILE_PREFIX;

use crate::invite::{KEY_FILE, NETWORK_FILE as FILE, OPEN_NETWORK as OPEN};

const DIR: &str = "networks";
/// Prefixes for a network with a network key, and for one with a shared key alone.
const CLOSED: &str = "closed-";
const KEYED: &str = "keyed-";

/// The files that describe a network's applications, rules and peers, without their extensions.
const SCOPED: [&str; 9] = [
    "anchors",
    "flows",
    "hosts",
    "names",
    "permits",
    "shares",
    "specs",
    CONTENT_DIR,
    PROGRAMS_DIR,
];

/// The network of this start.
#[derive(Clone, Debug)]
pub(super) struct NetworkScope {
    dir: StateDir,
    name: String,
    /// Its name if it had no network key.
    unclosed_name: String,
    /// Whether the node has entered it with an invitation.
    is_invited: bool,
}

impl NetworkScope {
    /// Returns `None` if the shared key is unreadable, so that the node does not start.
    pub(super) fn of(dir: &StateDir, config: &Config) -> Option<Self> {
        let id = |key| {
            ClosedNetwork {
                name: config.network.clone(),
                key,
            }
            .id()
        };
        let shared_key = config
            .net
            .psk_file
            .as_deref()
            .map(read_psk)
            .transpose()
            .ok()?;
        let unclosed_name =
            shared_key.map_or(OPEN.to_owned(), |key| format!("{KEYED}{:016x}", id(key)));
        let closed_name = config
            .net
            .network_key
            .map(|key| format!("{CLOSED}{:016x}", id(key)));

        // `create` stores its shared key like an invitation's, but has no ticket.
        let is_invited = if closed_name.is_some() {
            config.net.ticket_file.is_some()
        } else {
            (config.net.psk_file.iter()).any(|path| path.ends_with(KEY_FILE))
        };

        Some(Self {
            dir: dir.clone(),
            is_invited,
            name: closed_name.unwrap_or_else(|| unclosed_name.clone()),
            unclosed_name,
        })
    }

    /// Puts this network's state in place. Returns the place of other state that it has set aside.
    pub(super) fn enter(&self) -> io::Result<Option<PathBuf>> {
        let mut owner = self.owner();
        let file = self.dir.path().join(FILE);
        if self.name == OPEN && owner == OPEN && file.exists() && self.recorded().is_none() {
            return Err(io::Error::other(format!(
                "{} is damaged, and the state may be that of a private network; start with its \
                 psk_file, or delete that file to use the state in an open network",
                file.display()
            )));
        }

        let mut aside = None;
        if owner != self.name && !self.may_inherit(&owner) {
            let stored = self.aside_dir(&owner);
            state::create_dir(&stored)?;
            move_state(self.dir.path(), &stored)?;
            self.record()?;
            owner.clone_from(&self.name);
            // Only an empty directory can be removed, as that of a new node.
            aside = fs::remove_dir(&stored).is_err().then_some(stored);
        }

        let stored = self.aside_dir(&owner);
        if stored.exists() {
            move_state(&stored, self.dir.path())?;
            drop(fs::remove_dir(stored));
        }

        // An open network is the default, and a closed one may still refuse this node.
        if self.name.starts_with(KEYED) {
            self.record()?;
        }
        Ok(aside)
    }

    /// Records that the state belongs to this network.
    pub(super) fn record(&self) -> io::Result<()> {
        if self.recorded().as_ref() == Some(&self.name) {
            return Ok(());
        }
        self.dir
            .replace(FILE, self.name.as_bytes())
            .map_err(io::Error::other)
    }

    /// Whether this network may take over the state of `owner`.
    fn may_inherit(&self, owner: &str) -> bool {
        let is_keyed = self.name.starts_with(KEYED);
        let is_same_team = if self.is_invited {
            // Released nodes with a shared key have no record, and so seem to be open.
            is_keyed && owner == OPEN && self.recorded().is_none()
        } else {
            // An operator who replaces the shared key in the settings means the same network.
            let has_new_key = is_keyed && owner.starts_with(KEYED);
            has_new_key || owner == OPEN || owner == self.unclosed_name
        };
        is_same_team && !self.aside_dir(&self.name).exists()
    }

    fn owner(&self) -> String {
        match self.recorded() {
            Some(name) if name.starts_with(CLOSED) => name,
            recorded => self
                .last_membership()
                .or(recorded)
                .unwrap_or_else(|| OPEN.to_owned()),
        }
    }

    fn recorded(&self) -> Option<String> {
        let name =
            String::from_utf8(opus_text::file::read(&self.dir.path().join(FILE), 64).ok()?).ok()?;
        let id = name
            .strip_prefix(CLOSED)
            .or_else(|| name.strip_prefix(KEYED));
        (name == OPEN || id.is_some_and(is_id)).then_some(name)
    }

    /// Released nodes record no network, but they keep a file for each membership.
    fn last_membership(&self) -> Option<String> {
        let files = fs::read_dir(self.dir.path()).ok()?.flatten();
        let memberships = files.filter_map(|file| {
            let file_name = file.file_name().into_string().ok()?;
            let name = format!(
                "{CLOSED}{}",
                file_name.strip_prefix(FILE_PREFIX).filter(|id| is_id(id))?
            );
            Some((
                name == self.name,
                file.metadata().ok()?.modified().ok(),
                name,
            ))
        });
        memberships.max().map(|(.., name)| name)
    }

    fn aside_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join(DIR).join(name)
    }
}

fn is_id(text: &str) -> bool {
    text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Errors: the disk fails, or a file exists in both places. No file is replaced.
fn move_state(from: &Path, to: &Path) -> io::Result<()> {
    for file in fs::read_dir(from)?.collect::<io::Result<Vec<_>>>()? {
        let target = to.join(file.file_name());
        if !SCOPED
            .iter()
            .any(|name| target.file_stem().is_some_and(|stem| stem == *name))
        {
            continue;
        }
        if target.exists() {
            let cause = format!(
                "both {} and {} exist; move one away",
                file.path().display(),
                target.display()
            );
            return Err(io::Error::other(cause));
        }
        fs::rename(file.path(), target)?;
    }

    state::sync_dir(to)?;
    state::sync_dir(from)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAMILY: &str = "closed-000000000000000a";
    const CLUB: &str = "closed-000000000000000b";
    const OFFICE: &str = "keyed-000000000000000c";
    const REKEYED: &str = "keyed-000000000000000e";
    const LAB: &str = "keyed-000000000000000d";

    fn scope(dir: &Path, name: &str) -> NetworkScope {
        NetworkScope {
            dir: StateDir::open(dir).unwrap(),
            name: name.to_owned(),
            unclosed_name: OPEN.to_owned(),
            is_invited: ![FAMILY, REKEYED].contains(&name),
        }
    }

    /// Enters a network, and returns the network that wrote the specs found there.
    fn visit(dir: &Path, name: &str) -> Option<String> {
        scope(dir, name).enter().unwrap();
        scope(dir, name).record().unwrap();
        let found = fs::read_to_string(dir.join("specs")).ok();
        fs::write(dir.join("specs"), name).unwrap();
        found
    }

    #[test]
    fn state_stays_with_its_network_and_returns() {
        let dir = tempfile::tempdir().unwrap();
        let networks = [FAMILY, CLUB, OFFICE, LAB, OPEN];
        for name in networks {
            assert_eq!(visit(dir.path(), name), None, "{name}");
        }
        for name in networks {
            assert_eq!(visit(dir.path(), name).unwrap(), name);
        }
    }

    #[test]
    fn closing_a_network_or_changing_its_key_keeps_the_state() {
        for (old, new) in [(OPEN, FAMILY), (OPEN, REKEYED), (OFFICE, REKEYED)] {
            let dir = tempfile::tempdir().unwrap();
            visit(dir.path(), old);
            assert_eq!(visit(dir.path(), new).unwrap(), old);
        }
    }

    #[test]
    fn invitation_leaves_the_state_of_an_open_network_behind() {
        for invited in [CLUB, OFFICE] {
            let dir = tempfile::tempdir().unwrap();
            visit(dir.path(), OPEN);
            assert_eq!(visit(dir.path(), invited), None);
            assert_eq!(visit(dir.path(), OPEN).unwrap(), OPEN);
        }
    }

    #[test]
    fn released_state_of_a_keyed_network_stays() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("specs"), "released").unwrap();
        assert_eq!(visit(dir.path(), OFFICE).unwrap(), "released");
    }

    #[test]
    fn damaged_record_does_not_open_a_keyed_network() {
        let dir = tempfile::tempdir().unwrap();
        visit(dir.path(), OFFICE);
        fs::write(dir.path().join(FILE), "").unwrap();

        scope(dir.path(), OPEN).enter().unwrap_err();
        assert_eq!(visit(dir.path(), OFFICE).unwrap(), OFFICE);
    }

    #[test]
    fn refused_join_loses_nothing() {
        for home in [OPEN, FAMILY] {
            let dir = tempfile::tempdir().unwrap();
            visit(dir.path(), home);
            scope(dir.path(), CLUB).enter().unwrap();
            assert_eq!(visit(dir.path(), home).unwrap(), home);
        }
    }

    #[test]
    fn interrupted_move_of_released_state_ends_in_either_direction() {
        for (next, has_state) in [(FAMILY, true), (CLUB, false)] {
            let dir = tempfile::tempdir().unwrap();
            let stored = scope(dir.path(), FAMILY).aside_dir(FAMILY);
            fs::create_dir_all(stored.join("content")).unwrap();
            fs::write(dir.path().join("member-000000000000000a"), "").unwrap();
            fs::write(dir.path().join("shares.previous"), "").unwrap();

            scope(dir.path(), next).enter().unwrap();
            for file in ["content", "shares.previous"] {
                assert_eq!(
                    [dir.path(), &stored].map(|dir| dir.join(file).exists()),
                    [has_state, !has_state]
                );
            }
        }
    }
}
