//! The node as a service: its socket, its groups, its unit and its notifications.

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use opus_ipc::message::{NodeDoctor, NodeStatus};
use rustix::process::Signal;
use tokio::{net::UnixDatagram, process::Command};

use super::bench::{
    Bench, Namespaces, Node, PROGRAM, Process, TCP, ask, assert_has, chmod, code, ends, errors,
    eventually, require_programs, until,
};

pub(crate) fn unmount(at: &Path) {
    let status = std::process::Command::new("umount").arg(at).status();
    assert!(status.unwrap().success());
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
    let node = Process::spawn(run.env("XDG_RUNTIME_DIR", &session), &bench.path("node"));
    for logout in 0..3 {
        let answers = async || ask(&socket, &NodeStatus {}).await.ok();
        let status = eventually("the socket answers", answers).await;
        assert_eq!(status.pid, node.pid());
        assert_eq!(
            socket.metadata().unwrap().permissions().mode() & 0o777,
            0o600
        );
        fs::rename(&session, bench.path(&format!("old{logout}"))).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces; only waits"]
async fn doctor_names_the_features_that_the_system_lacks() {
    if !Namespaces::MOUNTS.enter().await {
        return;
    }
    let bench = Bench::new();
    mount(&["-t", "tmpfs", "none"], "/proc".as_ref());
    let mut run = bench.command(&format!(
        "run --data-dir d --socket s --listen {TCP} --no-mdns"
    ));
    let _node = Process::spawn(&mut run, &bench.path("node"));
    let answers = async || ask(&bench.path("s"), &NodeDoctor {}).await.ok();
    let checks = eventually("the socket answers", answers).await;
    let check = checks.into_iter().find(|it| it.name == "platform").unwrap();
    assert!(!check.ok);
    assert!(
        check
            .cause
            .unwrap()
            .contains("limits.memory is not enforced")
    );
    assert!(check.fix.unwrap().contains("mount /proc"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn groups_of_a_system_service_have_their_roles() {
    // An admin gets as far as the unknown application.
    const HOSTS: &str = concat!(
        r#"call app.attach {"app":"web","as":"replica","#,
        r#""ports":[{"proto":"tcp","port":1}],"hosts":["localhost"]}"#
    );
    if !Namespaces::MOUNTS_OF_ROOT.enter().await {
        return;
    }
    let bench = Bench::new();
    chmod(bench.path(""), 0o755);
    fs::write(bench.path("group"), "opus:x:4242:\nopus-admin:x:4243:\n").unwrap();
    let group = bench.path("group");
    mount(&["--bind", group.to_str().unwrap()], "/etc/group".as_ref());
    // The build directory may be closed to other users.
    let program = bench.path("opus-node");
    fs::write(&program, "").unwrap();
    mount(&["--bind", PROGRAM], &program);
    for dir in ["state", "run"].map(|name| bench.path(name)) {
        fs::create_dir(&dir).unwrap();
        chmod(&dir, 0o750);
        std::os::unix::fs::chown(dir, Some(4241), Some(4242)).unwrap();
    }
    let as_user = |uid: u32, gid: u32, groups: &str, line: &str| {
        let line = format!("--reuid {uid} --regid {gid} --groups {groups} ./opus-node {line}");
        bench.command_of("/usr/bin/setpriv".as_ref(), &line)
    };
    let mut run = as_user(4241, 4242, "4242", &format!("create --listen {TCP}"));
    run.env("HOME", bench.path("state"));
    run.env("STATE_DIRECTORY", bench.path("state"));
    run.env("RUNTIME_DIRECTORY", bench.path("run"));
    let mut node = Process::spawn(&mut run, &bench.path("node"));
    let socket = bench.path("run/main.sock");
    eventually("the socket answers", async || {
        ask(&socket, &NodeStatus {}).await.ok()
    })
    .await;
    let invitation = bench
        .json("--socket run/main.sock invite --label laptop")
        .await;
    let secret = invitation["code"].as_str().unwrap();
    let join = format!("join {secret} --socket n/s --data-dir n/d --listen {TCP}");
    let guest = Node::new(bench.command(&join), bench.path("n"))
        .started()
        .await;
    until("the guest is a member", async || {
        guest.status().await.membership.as_deref() == Some("member")
    })
    .await;
    let cases = [
        ("4242", "ping laptop", 0),
        ("4242", "members", 4),
        ("4243", "ping laptop", 0),
        ("4250", "status", 4),
        ("4242", "status", 0),
        ("4242", "shares", 0),
        ("4242", "shares stop web", 4),
        ("4242", "share 1 --keep", 4),
        ("4242", HOSTS, 4),
        ("4243", HOSTS, 1),
        ("4242", "drain", 4),
        ("4243", "drain", 0),
    ];
    for (groups, command, exit) in cases {
        let line = format!("--socket run/main.sock {command}");
        let mut client = as_user(4250, 4250, groups, &line);
        let output = ends(command, client.output()).await.unwrap();
        assert_eq!(code(&output), exit, "{groups} {command}: {output:?}");
    }
    node.succeeds().await;
    unmount(&program);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn notifies_readiness_verdict_watchdog_and_drain() {
    let bench = Bench::new();
    let manager = UnixDatagram::bind(bench.path("notify")).unwrap();
    let mut run = bench.command(&format!(
        "run --data-dir d --socket s --listen {TCP} --no-mdns"
    ));
    run.env("NOTIFY_SOCKET", bench.path("notify"));
    run.env("WATCHDOG_USEC", "600000");
    let mut node = Process::spawn(&mut run, &bench.path("node"));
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
    ask(&bench.path("s"), &NodeStatus {}).await.unwrap();
    receives("WATCHDOG=1").await;
    receives("WATCHDOG=1").await;
    fs::remove_file(bench.path("d/identity.key")).unwrap();
    assert!(receives("STATUS=degraded").await.contains("key file"));
    node.signal(Signal::TERM);
    receives("STOPPING=1").await;
    node.succeeds().await;
}

/// The unit that `service install --dry-run` prints with `options`.
async fn unit(bench: &Bench, options: &str) -> String {
    bench
        .text(&format!("service install --dry-run {options}"))
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn printing_a_unit_creates_no_file() {
    let bench = Bench::new();
    unit(&bench, "").await;
    assert_eq!(fs::read_dir(bench.path("")).unwrap().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs systemd-analyze"]
async fn units_are_valid_and_hardened() {
    require_programs(&["systemd-analyze"]);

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
    for unit in [&printed, include_str!("../../package/opus-node.service")] {
        let args = ["security", "--offline=yes", "--threshold=20"];
        let rated = analyze(&args, unit).await.unwrap();
        assert_eq!(code(&rated), 0, "{}", opus_harness::printed(&rated));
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
    let _inviter = bench.local("a", "").await;
    let invitation = bench
        .text("--socket a/s invite --propose limits.memory=256MiB")
        .await;
    let options = format!("--user {invitation}");
    assert!(unit(&bench, &options).await.contains("\nMemoryMax=320M\n"));
    assert!(!bench.path(".config").exists());
    let settings = "apps.run = \"approved\"\nmarket.slots = 2\n";
    bench.replace(".config/opus/opus.toml", settings);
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
    assert_has(&printed, "\nEnvironment=\"XDG_DATA_HOME=/srv/my data\"\n");
    for flag in ["--data-dir", "--socket", "--config", "--network"] {
        bench
            .fails(&format!("service install --dry-run {flag} x"), 2, flag)
            .await;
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
#[ignore = "needs namespaces; only waits"]
async fn installation_without_systemd_names_the_alternative() {
    if !Namespaces::MOUNTS.enter().await {
        return;
    }
    mount(&["-t", "tmpfs", "none"], "/run".as_ref());
    let bench = Bench::new();
    bench
        .fails("service install --user", 1, "try: opus-node run")
        .await;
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
