//! Where a node has its files, for the commands that save or move them.

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
};

use opus_config::{
    BaseDirectories, ConfigError, JOINED_FILE, Sources,
    identity::{self, Identity},
    keys, owner,
    wall_clock::since_1970,
};
use opus_daemon::backup::{BackupHeader, NodePlaces};
use opus_ipc::message::ConfigView;

use super::{exit::Failure, join, network_key};

/// The system service's data directory, `StateDirectory` in its unit.
pub(super) const STATE_DIR: &str = "/var/lib/opus";

/// Whether the node in `data_dir` is that of the system service.
pub(super) fn is_system_node(data_dir: &Path) -> bool {
    data_dir == Path::new(STATE_DIR)
}

/// Describes the node with these `settings`. `directories`: those of its user.
pub(super) fn header_of(
    settings: &ConfigView,
    directories: &BaseDirectories,
) -> Result<BackupHeader, Failure> {
    let no_home = || Failure::usage("there is no home directory; set HOME");
    let data_dir = settings.path(keys::DATA_DIR.name).ok_or_else(no_home)?;
    let identity = Identity::load(&data_dir.join(identity::FILE)).map_err(|error| {
        Failure::from(error).help("run this as the node's user, or with sudo for the service")
    })?;

    let mut files = setting_files(settings);
    let config_dir = match files.iter().find(|file| file.ends_with(JOINED_FILE)) {
        Some(joined) => joined.parent().map(Path::to_owned),
        None if is_system_node(&data_dir) => Some(opus_config::SYSTEM_CONFIG_DIR.into()),
        None => directories.config_dir(),
    };
    let config_dir = config_dir.ok_or_else(no_home)?;

    files.extend(settings.path(keys::PSK_FILE.name));
    files.retain(|file| {
        file.parent() != Some(&config_dir) && *file != data_dir.join(owner::FILE) && file.is_file()
    });
    files.sort();
    files.dedup();

    let places = NodePlaces {
        key_dir: network_key::key_dir(directories).unwrap_or_else(|| config_dir.clone()),
        home: directories.home.clone(),
        config_dir,
        data_dir,
    };
    Ok(BackupHeader {
        network: settings
            .text(keys::NETWORK.name)
            .unwrap_or_default()
            .to_owned(),
        peer: identity.peer().to_string(),
        created_s: since_1970().as_secs(),
        places,
        external: files,
        stores: Vec::new(),
        other_key_dir: opus_keys::default_owner_key()
            .and_then(|key| Some(key.parent()?.to_owned())),
    })
}

/// The settings of `sources`, as a running node would report them.
///
/// Errors: a file is not TOML, so the view could name the wrong directory, or lack a key file.
pub(super) fn view_of(sources: &Sources) -> Result<ConfigView, Failure> {
    let (merged, errors) = opus_config::load_leniently(sources);
    let is_misread = |error: &ConfigError| {
        if let ConfigError::Read { error, .. } = error {
            return error.kind() == ErrorKind::InvalidData;
        }
        matches!(error, ConfigError::Toml { .. })
    };
    if let Some(error) = errors.into_iter().find(is_misread) {
        return Err(error.into());
    }

    let working_dir = std::env::current_dir().unwrap_or_default();
    Ok(ConfigView {
        settings: merged.settings(),
        working_dir: working_dir.display().to_string(),
    })
}

pub(super) fn has_identity(settings: &ConfigView) -> bool {
    let dir = settings.path(keys::DATA_DIR.name);
    dir.is_some_and(|dir| dir.join(identity::FILE).exists())
}

/// The directories that a node of `network` has with these `sources`.
pub(super) fn places_for(sources: Sources, network: &str) -> Result<NodePlaces, Failure> {
    let config_dir = join::config_dir(&sources)?;
    let home = sources.directories.home.clone();
    let mut sources = join::without_invitations(sources);

    let given = sources.flags.insert(keys::NETWORK.key, network.into());
    if given.is_some_and(|given| given.as_str() != Some(network)) {
        let message = format!("the backup is of the network {network:?}; nothing has changed");
        return Err(Failure::failed(message));
    }

    let (merged, _) = opus_config::load_leniently(&sources);
    let data_dir = merged.get(&keys::DATA_DIR);
    let data_dir = data_dir
        .ok_or_else(|| Failure::failed("the backup names no valid network; nothing has changed"))?;
    Ok(NodePlaces {
        key_dir: config_dir.clone(),
        data_dir: std::path::absolute(&data_dir).unwrap_or(data_dir),
        config_dir,
        home,
    })
}

/// The files from which `settings` stem.
pub(super) fn setting_files(settings: &ConfigView) -> Vec<PathBuf> {
    let origins = settings
        .settings
        .iter()
        .map(|setting| Path::new(&settings.working_dir).join(&setting.origin));
    origins.filter(|path| path.is_file()).collect()
}
