//! Moves a node that a user has started by hand into the system service.

use std::{fs, path::Path};

use opus_config::{BaseDirectories, Config, Sources};
use opus_daemon::backup::{NodePlaces, RestoreMode, VerifiedBackup, copy_stores, free_path, pack};

use super::{sources_of, system_sources};
use crate::{
    exit::Failure,
    join,
    output::note,
    places::{STATE_DIR, has_identity, header_of, view_of},
    sources::sudo_user_directories,
};

const MOVED: &str = ".moved-to-service";

/// A file in the service's directory with the peer id of a node whose move is incomplete.
const MOVING: &str = ".moving";

/// The settings of the node of root or of the caller of `sudo`, unless the service has its own.
pub(super) fn find() -> Result<Option<Sources>, Failure> {
    let is_vacant = !has_identity(&view_of(&system_sources())?);
    let moving = opus_text::file::read_document(&Path::new(STATE_DIR).join(MOVING)).ok();
    if !is_vacant && moving.is_none() {
        return Ok(None);
    }

    let users = sudo_user_directories()
        .into_iter()
        .chain([BaseDirectories::of_process()]);
    for sources in users.map(sources_of) {
        let view = view_of(&sources)?;
        let is_moving = |peer: &String| {
            header_of(&view, &sources.directories).is_ok_and(|header| header.peer == *peer)
        };
        if (is_vacant && has_identity(&view)) || moving.as_ref().is_some_and(is_moving) {
            return Ok(Some(sources));
        }
    }
    Ok(None)
}

/// Stops the node of `sources`, copies it to the service, and keeps the original from starting.
/// The service has its settings in `config_dir`, and its `places` in a network; `take_over` gives
/// the copy to its user.
///
/// Errors: among others, its settings are invalid. It then keeps running.
pub(super) fn run(
    sources: &Sources,
    config_dir: &Path,
    places: impl FnOnce(&str) -> Result<NodePlaces, Failure>,
    take_over: impl FnOnce(&NodePlaces) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // The service gets these settings, and would not start with invalid ones.
    Config::load(sources)?;

    let mut header = header_of(&view_of(sources)?, &sources.directories)?;
    header.external.retain(|file| !file.starts_with(config_dir));
    let (old, new) = (&header.places, places(&header.network)?);
    join::stop_node(&old.data_dir)?;

    let dir = &new.data_dir;
    opus_config::state::create_dir(dir).map_err(Failure::cannot("create", dir))?;
    let marker = dir.join(MOVING);
    fs::write(&marker, &header.peer).map_err(Failure::cannot("write", &marker))?;
    let file = tempfile::NamedTempFile::new_in(dir).map_err(Failure::cannot("write to", dir))?;
    let copied = pack(&header, &[], file.as_file(), file.path())
        .and_then(|_| VerifiedBackup::open(file.path())?.restore(&new, RestoreMode::Move));
    for path in copied.map_err(Failure::of_backup)? {
        note(&format!("what was there before is now {}", path.display()));
    }
    drop(file);
    if let Some(path) = copy_stores(&old.data_dir, dir).map_err(Failure::of_backup)? {
        note(&format!("what was there before is now {}", path.display()));
    }
    take_over(&new)?;

    // Two nodes must not run with one identity.
    let mut aside = free_path(&old.data_dir, MOVED);
    if fs::rename(&old.data_dir, &aside).is_err() {
        // A mount point cannot be renamed.
        let identity = old.data_dir.join(opus_config::identity::FILE);
        let renamed = fs::rename(&identity, free_path(&identity, MOVED));
        renamed.map_err(Failure::cannot("move", &identity))?;
        aside.clone_from(&old.data_dir);
    }
    if old.config_dir != new.config_dir {
        join::set_aside(&old.config_dir, MOVED)?;
    }
    fs::remove_file(&marker).map_err(Failure::cannot("remove", &marker))?;

    note(&format!(
        "the service continues the node {}, without the flags of its command line; its old \
         files are in {}",
        header.peer,
        aside.display()
    ));
    Ok(())
}
