//! Checks whether the machine has what a test needs.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::Command,
};

const NAMESPACES: &str = "unshare --map-root-user --net --mount --pid --fork --mount-proc \
    sh -c 'unshare --net true && ip link add type veth'";

/// Routers translate addresses, and their lines delay packets in a TUN device.
const ROUTERS: &str = "unshare --map-root-user --net --mount --pid --fork sh -ec '
    ip link add type veth
    ip link add type bridge
    ip tuntap add mode tun
    nft add table inet t
    nft \"add chain inet t c { type nat hook postrouting priority 100; }\"
    nft add rule inet t c masquerade'";

const LOOP_DEVICE: &str = r#"
    dir=$(mktemp -d)
    trap 'rm -r "$dir"' EXIT
    mkfs.ext4 -q "$dir/image" 64M
    unshare --mount mount -o loop "$dir/image" "$dir""#;

/// One test shows what a node of an earlier wire prints.
const RELEASES: &str = r#"
    test "$(uname -sm)" = "Linux x86_64"
    command -v xz
    test -f ../shared/releases/9f07bb16/programs.tar.xz"#;

const PIP: &str = "command -v git && \
    python3 -c 'import ensurepip, pip, sys; sys.exit(sys.version_info < (3, 9))'";

/// Probes each need once.
#[derive(Debug)]
pub(super) struct Probes {
    root: PathBuf,
    results: BTreeMap<String, bool>,
}

impl Probes {
    pub(super) fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            results: BTreeMap::new(),
        }
    }

    pub(super) fn has(&mut self, need: &str) -> bool {
        *self.results.entry(need.to_owned()).or_insert_with(|| {
            let mut shell = Command::new("sh");
            shell
                .args(["-ec", script(need), need])
                .current_dir(&self.root);
            shell.output().is_ok_and(|output| output.status.success())
        })
    }
}

/// A script that succeeds if the machine has `need`, which it gets as `$0`.
fn script(need: &str) -> &'static str {
    match need {
        "namespaces" => NAMESPACES,
        "routers" => ROUTERS,
        "root" => "unshare --mount true",
        "a loop device" => LOOP_DEVICE,
        "data" => r#"test -d "${OPUS_DATA:-../shared/data}""#,
        "components" => r#"test -f "${OPUS_COMPONENTS:-../shared/state-component}/spin.wasm""#,
        "releases" => RELEASES,
        "pip" => PIP,
        "cbor2" => "python3 -c 'import cbor2'",
        "the idle class" => "chrt --idle 0 true",
        // System call 444 returns the version of Landlock. Version 4 can restrict ports.
        "Landlock" => "perl -e 'exit(syscall(444, 0, 0, 1) < 4)'",
        "IPv6" => "grep ' lo$' /proc/net/if_inet6",
        "wasm32" => r#"test -d "$(rustc --print target-libdir --target wasm32-unknown-unknown)""#,
        "nginx with RTMP" => {
            "command -v nginx && test -f /usr/lib/nginx/modules/ngx_rtmp_module.so"
        }
        // Each tier builds the whole workspace.
        "opus-apphost" | "opus-live" => "true",
        _ => r#"command -v "$0""#,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_needs_are_programs_by_name_or_path() {
        let mut probes = Probes::new(Path::new("."));
        assert!(probes.has("sh") && probes.has("/bin/sh"));
        assert!(!probes.has("no-such-program") && !probes.has("/no/such/program"));
    }
}
