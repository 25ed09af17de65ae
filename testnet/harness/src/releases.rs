//! The programs and files of released versions, from the folder `OPUS_RELEASES`.

use std::{
    env,
    fs::{self, File},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
};

const DEFAULT_FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../shared/releases");

/// A released version, by its commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release(&'static str);

impl Release {
    /// Has no `opus-live`, permits, direct messages or `share`.
    pub const FIRST: Self = Self("a2768d6");
    /// Has no closed networks, private services, `deploy` or tree surveys.
    pub const SECOND: Self = Self("79caafd0");
    pub const THIRD: Self = Self("9f07bb16");

    /// All releases, the oldest first.
    pub fn all() -> impl Iterator<Item = Self> {
        [Self::FIRST, Self::SECOND, Self::THIRD].into_iter()
    }

    /// The path of `opus-node`.
    pub fn node(self) -> PathBuf {
        self.program("opus-node")
    }

    /// The path of a program. It is unpacked once, next to the test's own.
    pub fn program(self, name: &str) -> PathBuf {
        let dir = env::current_exe()
            .unwrap()
            .with_file_name(format!("release-{}", self.0));
        if !dir.exists() {
            let staged = tempfile::tempdir_in(dir.parent().unwrap()).unwrap();
            self.unpack_programs(staged.path());
            // Another test may have been faster.
            assert!(fs::rename(&staged, &dir).is_ok() || dir.exists());
        }
        dir.join(name)
    }

    /// Unpacks the files that its nodes and commands left.
    pub fn unpack_state(self, to: &Path) {
        self.extract("state.tar.xz", to);
    }

    /// Unpacks its programs into a directory.
    pub fn unpack_programs(self, to: &Path) {
        if self != Self::FIRST {
            return self.extract("programs.tar.xz", to);
        }
        // Only `xz` opens the file for writing, since a program that is open so cannot start.
        fs::copy(self.archive("opus-node.xz"), to.join("opus-node.xz")).unwrap();
        succeeds(
            Command::new("xz")
                .args(["-d", "opus-node.xz"])
                .current_dir(to),
        );
        fs::set_permissions(to.join("opus-node"), fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn extract(self, archive: &str, to: &Path) {
        let archive = File::open(self.archive(archive)).unwrap();
        succeeds(
            Command::new("tar")
                .args(["xJof", "-"])
                .stdin(archive)
                .current_dir(to),
        );
    }

    /// The path of an archive. Panics if it is missing, or if its programs cannot run here.
    fn archive(self, name: &str) -> PathBuf {
        let platform = (env::consts::OS, env::consts::ARCH);
        assert_eq!(
            platform,
            ("linux", "x86_64"),
            "released programs cannot run here"
        );

        let path = self.folder().join(name);
        assert!(
            path.exists(),
            "this test needs {}; run testnet/harness/releases/build, and set OPUS_RELEASES",
            path.display()
        );
        path
    }

    /// The folder of its archives.
    pub fn folder(self) -> PathBuf {
        Path::new(&env::var_os("OPUS_RELEASES").unwrap_or(DEFAULT_FOLDER.into())).join(self.0)
    }
}

fn succeeds(command: &mut Command) {
    let status = command.status().unwrap();
    assert!(status.success(), "{command:?}: {status}");
}
