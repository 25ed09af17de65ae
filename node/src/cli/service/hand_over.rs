//! Moves a node that a user has started by hand into the system service.

use std::{fs, path::PathBuf, process::Command};

use opus_config::{BaseDirectories, Sources};

use super::{Installer, sources_of, system_sources};
use crate::{
    backup::{RestoreMode, VerifiedBackup, free_path, pack},
    cli::{
        backup::{has_identity, header_of, view_of},
        exit::Failure,
        join, leave,
        output::note,
    },
};

const MOVED: &str = ".moved-to-service";

/// The settings of the node of root or of the caller of `sudo`, unless the service has its own.
pub(super) fn find() -> Option<Sources> {
    if has_identity(&view_of(&system_sources())) {
        return None;
    }

    let users = sudo_user_directories()
        .into_iter()
        .chain([BaseDirectories::of_process()]);
    users
        .map(sources_of)
        .find(|sources| has_identity(&view_of(sources)))
}

/// Stops the node of `sources`, copies it to the service, and keeps the original from starting.
pub(super) fn run(installer: &Installer, sources: &Sources) -> Result<(), Failure> {
    let mut header = header_of(&view_of(sources), &sources.directories)?;
    header
        .external
        .retain(|file| !file.starts_with(&installer.config_dir));
    let (old, new) = (&header.places, installer.places(&header.network)?);
    join::stop_node(&old.data_dir)?;

    let dir = &new.data_dir;
    opus_config::state::create_dir(dir).map_err(Failure::cannot("create", dir))?;
    let file = tempfile::NamedTempFile::new_in(dir).map_err(Failure::cannot("write to", dir))?;
    let copied = pack(&header, file.path())
        .and_then(|_| VerifiedBackup::open(file.path())?.restore(&new, RestoreMode::Move));
    for path in copied.map_err(Failure::of_backup)? {
        note(&format!("what was there before is now {}", path.display()));
    }
    drop(file);
    installer.take_over(&new)?;

    // Two nodes must not run with one identity.
    let aside = free_path(&old.data_dir, MOVED);
    fs::rename(&old.data_dir, &aside).map_err(Failure::cannot("move", &old.data_dir))?;
    if old.config_dir != new.config_dir {
        leave::set_aside(&old.config_dir, MOVED)?;
    }

    note(&format!(
        "the service continues the node {}, without the flags of its command line; its old \
         files are in {}",
        header.peer,
        aside.display()
    ));
    Ok(())
}

/// The default directories of the user who has called `sudo`.
pub(in crate::cli) fn sudo_user_directories() -> Option<BaseDirectories> {
    let user = std::env::var("SUDO_USER").ok()?;
    if !opus_keys::sys::is_root() {
        return None;
    }

    let entry = Command::new("getent")
        .args(["passwd", "--", &user])
        .output()
        .ok()?
        .stdout;
    let home = PathBuf::from(String::from_utf8(entry).ok()?.split(':').nth(5)?);
    home.is_absolute().then(|| BaseDirectories {
        data_home: Some(home.join(".local/share")),
        config_home: Some(home.join(".config")),
        home: Some(home),
        ..BaseDirectories::default()
    })
}
