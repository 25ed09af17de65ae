//! Writes a backup. The node may be running, because it replaces each of its files atomically.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, BufWriter, Read, Seek, Write},
    path::{Path, PathBuf},
};

use opus_config::state::COMPONENTS_DIR;
use walkdir::WalkDir;

use super::{
    BackupError, BackupHeader, BackupSummary, KEY_FILES, REPLACED, RESTORED_FILE, STORES_DIR,
    archive::{ArchiveWriter, MAGIC},
    failed,
};

/// Parts of the data directory that belong to this run or this machine, without extensions.
const TRANSIENT: [&str; 9] = [
    "lock",
    "socket",
    "run",
    "corrupt",
    "reach",
    "uplink",
    RESTORED_FILE,
    COMPONENTS_DIR,
    STORES_DIR,
];
/// Larger files in the configuration directory are no settings or keys.
pub(super) const SETTING_BYTES_MAX: u64 = 1 << 20;
pub(super) const EXTERNAL_PREFIX: &str = "external-";
/// A file is briefly absent while the node replaces it, so a second walk follows the first.
const WALKS: usize = 2;

/// Writes the node of `header` as a stream, with the `exports` of its stores. `file` is for errors.
pub fn pack(
    header: &BackupHeader,
    exports: &[File],
    to: impl Write,
    file: &Path,
) -> Result<BackupSummary, BackupError> {
    let mut packer = BackupPacker {
        writer: ArchiveWriter::new(BufWriter::new(to)).map_err(failed("write", file))?,
        file,
        names: BTreeSet::new(),
        summary: BackupSummary::default(),
    };
    packer.add_all(header)?;
    for (index, mut export) in exports.iter().enumerate() {
        export.rewind().map_err(failed("write", file))?;
        packer.add_open(&format!("stores/{index}"), export, file)?;
    }

    packer.writer.finish().map_err(failed("write", file))?;
    Ok(packer.summary)
}

struct BackupPacker<'a, W> {
    writer: ArchiveWriter<W>,
    file: &'a Path,
    /// The entries so far; as many as the node has files.
    names: BTreeSet<String>,
    summary: BackupSummary,
}

impl<W: Write> BackupPacker<'_, W> {
    fn add_all(&mut self, header: &BackupHeader) -> Result<(), BackupError> {
        let json = serde_json::to_vec(header).map_err(io::Error::other);
        let added = json.and_then(|json| self.writer.add("header", json.len() as u64, &json[..]));
        added.map_err(failed("write", self.file))?;

        let places = &header.places;
        for name in KEY_FILES {
            for dir in [&places.key_dir].into_iter().chain(&header.other_key_dir) {
                if self.add(&format!("keys/{name}"), &dir.join(name))? {
                    self.summary.keys.push(name.to_owned());
                }
            }
        }
        for (index, path) in header.external.iter().enumerate() {
            self.add(&format!("config/{}", external_name(index, path)), path)?;
        }
        for (name, path) in settings_in(&places.config_dir)? {
            self.add(&format!("config/{name}"), &path)?;
        }

        for _ in 0..WALKS {
            self.add_state(&places.data_dir)?;
        }
        Ok(())
    }

    fn add_state(&mut self, dir: &Path) -> Result<(), BackupError> {
        let entries = WalkDir::new(dir).min_depth(1).into_iter();
        let entries = entries.filter_entry(|entry| {
            let name = entry.file_name().to_string_lossy();
            entry.depth() > 1 || (is_state(&name) && !is_backup(entry.path()))
        });

        for entry in entries {
            let entry = match entry.map_err(io::Error::from) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                entry => entry.map_err(failed("read", dir))?,
            };
            let name = entry.path().strip_prefix(dir).map_err(io::Error::other);
            let name = name.map_err(failed("read", dir))?;
            if entry.file_type().is_file() || entry.depth() == 1 && entry.path().is_file() {
                self.add(&format!("data/{}", name.display()), entry.path())?;
            }
        }
        Ok(())
    }

    /// Returns whether the file exists and is new to the backup.
    fn add(&mut self, name: &str, path: &Path) -> Result<bool, BackupError> {
        if self.names.contains(name) {
            return Ok(false);
        }
        let content = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            opened => opened.map_err(failed("read", path))?,
        };
        self.add_open(name, &content, path).map(|()| true)
    }

    fn add_open(&mut self, name: &str, content: &File, path: &Path) -> Result<(), BackupError> {
        let bytes = content.metadata().map_err(failed("read", path))?.len();
        self.writer
            .add(name, bytes, content)
            .map_err(failed("write", self.file))?;
        self.names.insert(name.to_owned());
        self.summary.files += 1;
        self.summary.bytes += bytes;
        Ok(())
    }
}

/// The name in the configuration directory for the external file with this `index`.
pub(super) fn external_name(index: usize, path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    format!("{EXTERNAL_PREFIX}{}-{name}", index + 1)
}

/// Whether an entry at the top of the data directory belongs to the node's lasting state.
pub(super) fn is_state(name: &str) -> bool {
    let stem = name.split('.').next().unwrap_or_default();
    let is_unfinished =
        stem.is_empty() || Path::new(name).extension().is_some_and(|end| end == "new");
    !is_unfinished
        && !TRANSIENT.contains(&stem)
        && !stem.starts_with("reserve")
        && !stem.starts_with(REPLACED)
}

fn settings_in(dir: &Path) -> Result<Vec<(String, PathBuf)>, BackupError> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(failed("read", dir))?,
    };

    let files = entries.flatten().filter_map(|entry| {
        let (name, path) = (entry.file_name().into_string().ok()?, entry.path());
        let is_small =
            fs::metadata(&path).is_ok_and(|file| file.is_file() && file.len() <= SETTING_BYTES_MAX);
        let is_other =
            name.starts_with('.') || name.contains(REPLACED) || KEY_FILES.contains(&name.as_str());
        (is_small && !is_other && !is_backup(&path)).then_some((name, path))
    });
    Ok(files.collect())
}

fn is_backup(path: &Path) -> bool {
    let mut start = [0; MAGIC.len()];
    path.is_file()
        && File::open(path)
            .and_then(|mut file| file.read_exact(&mut start))
            .is_ok()
        && start == *MAGIC
}
