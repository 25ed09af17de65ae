//! The parameters that the node passes to a new component process.

use std::{
    ffi::OsString,
    io,
    path::{Path, PathBuf},
    process::Stdio,
};

use opus_content::PieceDir;
use opus_fetch::Digest;
use tokio::process::Command;

use crate::sys::OWN_PROGRAM;

/// The node's name in the process list. `opus-testnet` acts as the node only under this name.
pub(super) const OWN_NAME: &str = "opus-node";

/// A program and its limits, as options of the subcommand `component`.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Launch {
    /// Program to run
    #[arg(long, default_value = OWN_PROGRAM)]
    pub program: PathBuf,
    /// Expected digest of the program, unless it is part of Opus
    #[arg(long)]
    pub digest: Option<String>,
    /// Additional file or directory that the program may read
    #[arg(long)]
    pub read: Option<PathBuf>,
    /// Current number of slots
    #[arg(long, default_value_t = 1)]
    pub slots: u32,
    /// Maximum number of slots while the process runs
    #[arg(long, default_value_t = 1)]
    pub slots_max: u32,
    /// Disk limit, in bytes
    #[arg(long, default_value_t = super::DISK_PER_SLOT)]
    pub disk_bytes: u64,
    /// Directory of the control group
    #[arg(long)]
    pub group: Option<PathBuf>,
    /// TCP port that the program may bind
    #[arg(long)]
    pub port: Option<u16>,
    /// Apply the limits of a hosted application
    #[arg(long)]
    pub hosted: bool,
    /// Arguments of the program
    #[arg(last = true)]
    pub args: Vec<OsString>,
}

impl Launch {
    /// A program of Opus that performs `action` on a hosted release.
    pub(super) fn hosted(program: PathBuf, action: &str, dir: &PieceDir, manifest: Digest) -> Self {
        Self {
            program,
            read: Some(dir.path().into()),
            args: vec![
                action.into(),
                dir.path().into(),
                manifest.to_string().into(),
            ],
            hosted: true,
            ..Self::default()
        }
    }

    /// The program's name in the process list.
    pub(super) fn name(&self) -> &Path {
        if self.program == Path::new(OWN_PROGRAM) {
            Path::new(OWN_NAME)
        } else {
            &self.program
        }
    }

    /// The command that enters the sandbox, and runs the program in the directory `files`.
    pub(super) fn command(&self, files: &Path) -> Command {
        let mut command = Command::new(OWN_PROGRAM);
        command.arg0(OWN_NAME);
        command.args(["component", "--program"]).arg(&self.program);
        for (flag, path) in [("--group", &self.group), ("--read", &self.read)] {
            command.args(path.iter().flat_map(|path| [Path::new(flag), path]));
        }
        command
            .args(self.digest.iter().flat_map(|digest| ["--digest", digest]))
            .args(self.port.map(|port| format!("--port={port}")))
            .args(self.hosted.then_some("--hosted"))
            .args(["--slots", &self.slots.to_string()])
            .args(["--slots-max", &self.slots_max.to_string()])
            .args(["--disk-bytes", &self.disk_bytes.to_string()])
            .args(["--parent", &std::process::id().to_string()])
            .arg("--")
            .args(&self.args)
            .env_clear()
            .current_dir(files)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .kill_on_drop(true);
        command
    }
}

/// Computes the BLAKE3 digest of a program. Errors: it is too large, or no regular file.
pub fn digest(file: &std::fs::File) -> io::Result<[u8; 32]> {
    /// A node hashes the program at each start.
    const BYTES_MAX: usize = 2 << 30;
    opus_text::file::check_regular(&file.metadata()?, BYTES_MAX)?;
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(file)?;
    Ok(*hasher.finalize().as_bytes())
}
