//! The node as a service: its socket, its groups, its unit and its notifications.

use std::{env, fs, os::unix::fs::PermissionsExt, path::Path, process::Stdio};

use opus_ipc::message::NodeStatus;
use rustix::process::Signal;
use tokio::{net::UnixDatagram, process::Command};

use super::bench::{Bench, TCP, ask, code, ends, errors, eventually};

/// Set for a test that runs in its own namespaces.
const INSIDE: &str = "SYSTEM_TEST_INSIDE";

/// Returns true inside a private mount namespace. Outside, it runs the test named `test` again
/// inside, panics if that fails, and returns false. `needs_users`: the test changes its user,
/// which only the real root may do.
pub(crate) async fn runs_with_own_mounts(test: &str, needs_users: bool) -> bool {
    runs_inside(test, "--mount", needs_users).await
}

/// The same for a network namespace with only loopback.
pub(crate) async fn runs_with_own_network(test: &str) -> bool {
    let is_inside = runs_inside(test, "--net", false).await;
    if is_inside {
        let up = Command::new("ip")
            .args(["link", "set", "lo", "up"])
            .status();
        assert!(up.await.unwrap().success());
    }
    is_inside
}

async fn runs_inside(test: &str, namespace: &str, needs_users: bool) -> bool {
    if env::var_os(INSIDE).is_some() {
        return true;
    }
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args((!needs_users).then_some("--map-root-user"));
        command.arg(namespace).env(INSIDE, "1").kill_on_drop(true);
        command
    };
    let probe = unshare().arg("true").output().await;
    if !probe.as_ref().is_ok_and(|probe| probe.status.success()) {
        let is_required = env::var_os("OPUS_REQUIRE_NETNS").is_some() && !needs_users;
        assert!(!is_required, "OPUS_REQUIRE_NETNS is set, but: {probe:?}");
        println!("SKIP: no namespaces, or not root: {probe:?}");
        return false;
    }
    let mut again = unshare();
    again
        .arg(env::current_exe().unwrap())
        .args(["--exact", test]);
    let output = ends(test, again.output()).await.unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        stdout.contains("ok. 1 passed"),
        "{stdout}{}",
        errors(&output)
    );
    false
}

pub(crate) fn mount(args: &[&str], at: &Path) {
    let status = std::process::Command::new("mount")
        .args(args)
        .arg(at)
        .status();
    assert!(status.unwrap().success(), "mount {args:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn socket_returns_after_its_directory_was_removed() {
    let bench = Bench::new();
    let (session, socket) = (bench.path("user"), bench.path("user/opus/main.sock"));
    let mut run = bench.command(&format!("run --data-dir d --listen {TCP} --no-mdns"));
    let node = run.env("XDG_RUNTIME_DIR", &session).stderr(Stdio::null());
    let node = node.spawn().unwrap();
    for logout in 0..3 {
        let answers = async || ask(&socket, &NodeStatus {}).await.ok();
        let status = eventually("the socket answers", answers).await;
        assert_eq!(Some(status.pid), node.id());
        assert_eq!(
            socket.metadata().unwrap().permissions().mode() & 0o777,
            0o600
        );
        fs::rename(&session, bench.path(&format!("old{logout}"))).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_of_a_system_service_have_their_roles() {
    if !runs_with_own_mounts("system::groups_of_a_system_service_have_their_roles", true).await {
        return;
    }
    let bench = Bench::new();
    fs::set_permissions(bench.path(""), fs::Permissions::from_mode(0o755)).unwrap();
    fs::write(bench.path("group"), "opus:x:4242:\nopus-admin:x:4243:\n").unwrap();
    mount(
        &["--bind", bench.path("group").to_str().unwrap()],
        "/etc/group".as_ref(),
    );
    // The build directory may be closed to other users.
    let program = bench.path("opus-node");
    fs::write(&program, "").unwrap();
    mount(&["--bind", env!("CARGO_BIN_EXE_opus-node")], &program);
    for dir in ["state", "run"].map(|name| bench.path(name)) {
        fs::create_dir(&dir).unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o750)).unwrap();
        std::os::unix::fs::chown(dir, Some(4241), Some(4242)).unwrap();
    }
    let as_user = |uid: u32, gid: u32, groups: &str, line: &str| {
        let line = format!("--reuid {uid} --regid {gid} --groups {groups} ./opus-node {line}");
        bench.command_of("/usr/bin/setpriv".as_ref(), &line)
    };
    let mut run = as_user(4241, 4242, "4242", &format!("run --listen {TCP} --no-mdns"));
    run.env("STATE_DIRECTORY", bench.path("state"));
    run.env("RUNTIME_DIRECTORY", bench.path("run"));
    let mut node = run.spawn().unwrap();
    let socket = bench.path("run/main.sock");
    eventually("the socket answers", async || {
        ask(&socket, &NodeStatus {}).await.ok()
    })
    .await;
    let cases = [
        ("4250", "status", 4),
        ("4242", "status", 0),
        ("4242", "drain", 4),
        ("4243", "drain", 0),
    ];
    for (groups, command, exit) in cases {
        let mut client = as_user(
            4250,
            4250,
            groups,
            &format!("--socket run/main.sock {command}"),
        );
        let output = ends(command, client.output()).await.unwrap();
        assert_eq!(
            code(&output),
            exit,
            "{groups} {command}: {}",
            errors(&output)
        );
    }
    assert!(ends("the drain", node.wait()).await.unwrap().success());
    Command::new("umount").arg(program).status().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn notifies_readiness_verdict_watchdog_and_drain() {
    let bench = Bench::new();
    let manager = UnixDatagram::bind(bench.path("notify")).unwrap();
    let mut run = bench.command(&format!(
        "run --data-dir d --socket s --listen {TCP} --no-mdns"
    ));
    run.env("NOTIFY_SOCKET", bench.path("notify"));
    run.env("WATCHDOG_USEC", "600000").stderr(Stdio::null());
    let mut node = run.spawn().unwrap();
    let receives = async |line: &str| {
        let receiving = async {
            let mut buffer = [0; 1 << 10];
            loop {
                let bytes = manager.recv(&mut buffer).await.unwrap();
                let message = String::from_utf8_lossy(&buffer[..bytes]).into_owned();
                if message.contains(line) {
                    return message;
                }
            }
        };
        ends(line, receiving).await
    };
    assert!(receives("READY=1").await.contains("STATUS=ok"));
    let status = ask(&bench.path("s"), &NodeStatus {}).await.unwrap();
    receives("WATCHDOG=1").await;
    receives("WATCHDOG=1").await;
    fs::remove_file(bench.path("d/identity.key")).unwrap();
    assert!(receives("STATUS=degraded").await.contains("key file"));
    let pid = rustix::process::Pid::from_raw(status.pid.try_into().unwrap()).unwrap();
    rustix::process::kill_process(pid, Signal::TERM).unwrap();
    receives("STOPPING=1").await;
    assert!(ends("the drain", node.wait()).await.unwrap().success());
}

/// The unit that `service install --dry-run` prints with `options`.
async fn unit(bench: &Bench, options: &str) -> String {
    let output = bench
        .run(&format!("service install --dry-run {options}"))
        .await;
    assert_eq!(code(&output), 0, "{}", errors(&output));
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn units_are_valid_and_hardened() {
    let bench = Bench::new();
    let analyze = async |args: &[&str], unit: &str| {
        let file = bench.path("opus-node.service");
        fs::write(&file, unit).unwrap();
        Command::new("systemd-analyze")
            .args(args)
            .arg(file)
            .output()
            .await
    };
    let printed = unit(&bench, "").await;
    assert_eq!(fs::read_dir(bench.path("")).unwrap().count(), 0);
    if analyze(&["--version"], "").await.is_err() {
        assert!(env::var_os("CI").is_none(), "install systemd-analyze");
        println!("SKIP: systemd-analyze is not installed");
        return;
    }
    for unit in [&printed, include_str!("../../package/opus-node.service")] {
        let args = ["security", "--offline=yes", "--threshold=20"];
        let rated = analyze(&args, unit).await.unwrap();
        assert_eq!(
            code(&rated),
            0,
            "{}",
            String::from_utf8_lossy(&rated.stdout)
        );
    }
    for unit in [printed, unit(&bench, "--user").await] {
        let verified = analyze(&["verify"], &unit).await.unwrap();
        let complaints = errors(&verified);
        assert!(!complaints.contains("opus-node"), "{complaints}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_ceiling_follows_the_code_and_the_components() {
    let bench = Bench::new();
    let _inviter = bench.node("a", &format!("--listen {TCP} --no-mdns")).await;
    let invited = bench
        .run("--socket a/s invite --propose limits.memory=256MiB")
        .await;
    let invitation = String::from_utf8(invited.stdout).unwrap();
    let options = format!("--user {invitation}");
    assert!(unit(&bench, &options).await.contains("\nMemoryMax=320M\n"));
    assert!(!bench.path(".config").exists());
    fs::create_dir_all(bench.path(".config/opus")).unwrap();
    let settings = "apps.run = \"approved\"\nmarket.slots = 2\n";
    fs::write(bench.path(".config/opus/opus.toml"), settings).unwrap();
    assert!(unit(&bench, &options).await.contains("\nMemoryMax=640M\n"));
    let truncated = format!("service install --dry-run {}", &invitation[..60]);
    assert_eq!(code(&bench.run(&truncated).await), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn users_unit_keeps_the_shells_directories_and_rejects_flags() {
    let bench = Bench::new();
    let mut install = bench.command("service install --user --dry-run");
    let printed = install.env("XDG_DATA_HOME", "/srv/my data").output().await;
    let printed = String::from_utf8(printed.unwrap().stdout).unwrap();
    assert!(
        printed.contains("\nEnvironment=\"XDG_DATA_HOME=/srv/my data\"\n"),
        "{printed}"
    );
    for flag in ["--data-dir", "--socket", "--config", "--network"] {
        let refused = bench
            .run(&format!("service install --dry-run {flag} x"))
            .await;
        assert!(code(&refused) == 2 && errors(&refused).contains(flag));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_paths_name_their_remedy() {
    let bench = Bench::new();
    fs::write(bench.path("file"), "").unwrap();
    let long = format!("--data-dir d --socket {}", "s".repeat(120));
    for (flags, remedy) in [("--data-dir file", "--data-dir"), (&long, "--socket")] {
        let refused = bench.run(&format!("run {flags} --listen {TCP}")).await;
        assert!(errors(&refused).contains(remedy), "{}", errors(&refused));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn installation_without_systemd_names_the_alternative() {
    let name = "system::installation_without_systemd_names_the_alternative";
    if !runs_with_own_mounts(name, false).await {
        return;
    }
    mount(&["-t", "tmpfs", "none"], "/run".as_ref());
    let bench = Bench::new();
    let output = bench.run("service install --user").await;
    assert_eq!(code(&output), 1);
    assert!(errors(&output).contains("try: opus-node run"));
    assert_eq!(fs::read_dir(bench.path("")).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn commented_configuration_shows_the_defaults() {
    let bench = Bench::new();
    let commented = include_str!("../../package/opus.toml");
    let lines = commented.lines().filter(|line| !line.starts_with("# "));
    let active: Vec<_> = lines.map(|line| line.trim_start_matches('#')).collect();
    fs::write(bench.path("opus.toml"), active.join("\n")).unwrap();
    let defaults = bench.json("config show").await;
    let shown = bench.json("config show --strict --config opus.toml").await;
    for (key, setting) in defaults.as_object().unwrap() {
        assert_eq!(shown[key]["value"], setting["value"], "{key}");
    }
}
