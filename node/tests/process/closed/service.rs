//! `--service`, with a stand-in for systemd that runs the real node.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, process::Output};

use opus_harness::{code, errors, printed};
use serde_json::{Value, json};

use super::{invite, machines::admit, start};
use crate::{
    bench::{Bench, Namespaces, TCP, assert_has, ends},
    system::mount,
};

/// Like systemd, it returns from `restart` once the node answers.
const SYSTEMCTL: &str = r#"#!/bin/sh
socket=/run/opus/main.sock
stop() {
  [ -e /run/pid ] && "$NODE" --socket $socket drain
  while ! flock -n /var/lib/opus/lock true && [ -e /run/pid ]; do sleep 0.1; done
  rm -f /run/pid
}
case $1 in
  restart)
    stop
    mkdir -p /run/opus /var/lib/opus
    env -i HOME=/var/lib/opus STATE_DIRECTORY=/var/lib/opus RUNTIME_DIRECTORY=/run/opus \
      "$NODE" run >>/run/log 2>&1 &
    echo $! >/run/pid
    for _ in $(seq 300); do "$NODE" --socket $socket peers && exit; sleep 0.1; done
    exit 1 ;;
  stop) stop ;;
  show) test -e /run/pid && echo active || echo inactive ;;
esac
"#;

/// Empties the system's directories, and puts the stand-ins into `/run/bin`.
fn prepare_system() {
    for dir in ["/run", "/var/lib", "/etc"] {
        mount(&["-t", "tmpfs", "none"], dir.as_ref());
    }
    for dir in ["/run/systemd/system", "/run/bin", "/etc/opus"] {
        fs::create_dir_all(dir).unwrap();
    }

    // The namespace has only one user.
    for (name, script) in [
        ("systemctl", SYSTEMCTL),
        ("systemd-sysusers", "#!/bin/sh\n"),
        ("chown", "#!/bin/sh\n"),
    ] {
        let path = Path::new("/run/bin").join(name);
        fs::write(&path, script).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    fs::write(
        "/etc/opus/opus.toml",
        "listen = [\"/ip4/127.0.0.1/tcp/4801\"]\n",
    )
    .unwrap();
}

async fn run(home: &Bench, line: &str, exit: i32) -> Output {
    let mut command = home.command(line);
    command
        .env("PATH", "/run/bin:/usr/bin:/bin")
        .env("NODE", &home.program);
    let output = ends(line, command.output()).await.unwrap();

    let log = fs::read_to_string("/run/log").unwrap_or_default();
    assert_eq!(code(&output), exit, "{line}: {}\n{log}", errors(&output));
    output
}

async fn status(home: &Bench) -> Value {
    serde_json::from_str(&printed(&run(home, "status --json", 0).await)).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn node_started_by_hand_becomes_the_service() {
    if !Namespaces::ALL.enter().await {
        return;
    }
    prepare_system();
    let [root, laptop] = [Bench::new(), Bench::new()];
    let mut by_hand = crate::bench::Process::spawn(&mut root.command("create"), &root.path("hand"));
    by_hand.logs("is a member").await;
    let id = status(&root).await["peer_id"].clone();
    let open_code = root.text("invite --label laptop").await;

    run(&root, "create --service --listen /ip4/127.0.0.1/tcp/1", 2).await;
    run(&root, "create --service --address localhost", 0).await;
    assert!(by_hand.ended().await.success());
    let service = status(&root).await;
    assert_eq!(
        [&service["peer_id"], &service["socket"]],
        [&id, &json!("/run/opus/main.sock")]
    );
    assert_has(
        &root.json("invite").await["addresses"].to_string(),
        "/dns/localhost/tcp/4801",
    );

    let guest = start(&laptop, &format!("join {open_code}"), TCP).await;
    super::becomes(&guest, "member").await;
    root.text("backup saved").await;

    run(&root, "service uninstall", 0).await;
    for dir in ["/var/lib/opus", "/etc/opus"] {
        fs::remove_dir_all(dir).unwrap();
    }
    run(&root, "restore saved --service", 0).await;
    assert_eq!(status(&root).await["peer_id"], id);
    root.text("expel laptop").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn service_joins_is_refused_and_leaves() {
    if !Namespaces::ALL.enter().await {
        return;
    }
    prepare_system();
    let [server, other, root] = [Bench::new(), Bench::new(), Bench::new()];
    let _first = start(&server, "create", TCP).await;
    let _second = admit(&server, &other, "").await;
    let unit = Path::new("/etc/systemd/system/opus-node.service");

    let (cancelled, terms) = invite(&server, "").await;
    server
        .text(&format!("--socket n/s invite --cancel {}", terms["id"]))
        .await;
    assert_has(
        &errors(&run(&root, &format!("{cancelled} --service"), 4).await),
        "cancelled",
    );
    assert!(!unit.exists() && !Path::new("/etc/opus/joined.toml").exists());

    let (join, _) = invite(&server, "--label nas").await;
    run(&root, &format!("{join} --service"), 0).await;
    assert_eq!(status(&root).await["membership"], "member");

    run(&root, "leave", 0).await;
    run(&root, "status", 3).await;
    assert!(!unit.exists());
    assert_has(&server.text("--socket n/s members").await, "left");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn installed_service_gets_no_rival_by_mistake() {
    if !Namespaces::ALL.enter().await {
        return;
    }
    prepare_system();
    let root = Bench::new();
    run(&root, "create --service", 0).await;
    let code = root.text("invite").await;
    run(&root, "drain", 0).await;
    crate::bench::until("the stop", async || {
        errors(&root.run("status").await).contains("try: sudo systemctl start")
    })
    .await;

    for line in ["run", "create", &format!("join {code}")] {
        assert_has(&errors(&run(&root, line, 1).await), "systemctl");
    }
    assert!(!root.path(".local/share/opus").exists());
    start(&Bench::new(), "run", TCP).await.stop().await;
}

const INVALID: &str = "listen = [\"/ip4/127.0.0.1/tcp/4801\"]\nlimits.up = 0\n";

/// Runs the package's script as after an upgrade, with the tested program. Returns its errors.
async fn upgrade_package(root: &Bench) -> String {
    let programs = format!("PATH={}", root.program.parent().unwrap().display());
    let script = include_str!("../../../package/debian/postinst");
    let mut command = tokio::process::Command::new("sh");
    command
        .args(["-c", &script.replace("PATH=/usr/bin", &programs)])
        .args(["postinst", "configure", "0.4.0"])
        .env("PATH", "/run/bin:/usr/bin:/bin")
        .env("NODE", &root.program)
        // The service does not get this variable, so the check must not use it.
        .env("OPUS_CONFIG", "/no/such/file");

    let output = ends("postinst", command.output()).await.unwrap();
    assert_eq!(code(&output), 0, "{}", errors(&output));
    errors(&output)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn invalid_setting_leaves_the_old_service_running() {
    if !Namespaces::ALL.enter().await {
        return;
    }
    prepare_system();
    let invoke = "/run/bin/deb-systemd-invoke";
    fs::write(invoke, "#!/bin/sh\nexec systemctl restart\n").unwrap();
    fs::set_permissions(invoke, fs::Permissions::from_mode(0o755)).unwrap();

    let root = Bench::new();
    run(&root, "service install", 0).await;
    let pid = || fs::read_to_string("/run/pid").unwrap();
    let old = pid();

    fs::write("/etc/opus/opus.toml", INVALID).unwrap();
    let refused = errors(&run(&root, "service install", 1).await);
    for message in [refused, upgrade_package(&root).await] {
        assert_has(&message, "/etc/opus/opus.toml, line 2");
        assert_has(&message, "below the minimum");
    }
    assert_eq!(pid(), old);
    run(&root, "--socket /run/opus/main.sock peers", 0).await;

    // An unknown key is only a warning.
    fs::write(
        "/etc/opus/opus.toml",
        INVALID.replace("limits.up", "colour"),
    )
    .unwrap();
    assert_has(&upgrade_package(&root).await, "unknown key colour");
    assert_ne!(pid(), old);
    run(&root, "--socket /run/opus/main.sock peers", 0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn invalid_setting_leaves_a_node_started_by_hand_running() {
    if !Namespaces::ALL.enter().await {
        return;
    }
    prepare_system();
    let root = Bench::new();
    let mut by_hand = crate::bench::Process::spawn(&mut root.command("create"), &root.path("hand"));
    by_hand.logs("is a member").await;
    let before = status(&root).await;

    fs::write(root.path(".config/opus/opus.toml"), INVALID).unwrap();
    let refused = errors(&run(&root, "service install", 1).await);

    assert_has(&refused, ".config/opus/opus.toml, line 2");
    assert_eq!(status(&root).await["socket"], before["socket"]);
    assert!(!Path::new("/var/lib/opus").exists());
}
