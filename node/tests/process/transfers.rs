//! `send` and `receive` between real nodes. The cases `send-*` of the testnet add lines and faults.

mod forged;
mod gate;
mod guide;
mod interruptions;
mod updates;

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, File, Permissions},
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, PermissionsExt, symlink},
    },
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use opus_harness::Process;
use serde_json::json;
use walkdir::WalkDir;

use super::{
    audiences::Machine,
    bench::{Bench, Node, code, ends, errors, noise},
};

/// An entry: its kind with its content or text, its bits for executing, and its time.
type Listed = (char, Vec<u8>, u32, (i64, i64));

/// Two nodes of an open network. `a` sends, and `b` receives into `in`.
struct Pair {
    nodes: [Node; 2],
    ids: [String; 2],
    bench: Bench,
}

impl Pair {
    async fn new() -> Self {
        let bench = Bench::new();
        let nodes = bench.nodes(["a", "b"], "").await;
        let ids = [nodes[0].id().await, nodes[1].id().await];
        Self { nodes, ids, bench }
    }

    fn send_line(&self, words: &str) -> String {
        format!("--socket a/s send {words} --to {}", self.ids[1])
    }

    fn receive_line(&self, words: &str) -> String {
        format!("--socket b/s receive {words} --from {}", self.ids[0])
    }

    fn send(&self, words: &str) -> Process {
        spawn(&self.bench, &self.send_line(words))
    }

    fn receive(&self, words: &str) -> Process {
        spawn(&self.bench, &self.receive_line(words))
    }

    /// Runs both commands, which must succeed.
    async fn transfer(&self, paths: &str, flags: &str) {
        let mut send = self.send(paths);
        self.receive(&format!("in {flags}")).succeeds().await;
        send.succeeds().await;
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        let path = self.bench.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.bench.path(name)).unwrap()
    }

    fn assert_arrived(&self, name: &str) {
        let [sent, copy] = [name, &format!("in/{name}")].map(|at| list(&self.bench.path(at)));
        assert!(sent == copy, "{:?}\n{:?}", sent.keys(), copy.keys());
    }
}

/// Starts a command with output files of its own.
fn spawn(bench: &Bench, line: &str) -> Process {
    let logs = tempfile::tempdir_in(bench.path("")).unwrap().keep();
    Process::spawn(&mut bench.command(line), &logs.join("command"))
}

async fn fails(process: &mut Process, exit: i32, words: &str) {
    assert_eq!(
        process.ended().await.code(),
        Some(exit),
        "{}",
        process.log()
    );
    assert!(process.log().contains(words), "{}", process.log());
}

fn list(root: &Path) -> BTreeMap<PathBuf, Listed> {
    let describe = |found: walkdir::DirEntry| {
        let (path, metadata) = (found.path(), found.path().symlink_metadata().unwrap());
        let (kind, bytes) = if metadata.is_symlink() {
            let text = fs::read_link(path).unwrap();
            ('l', text.as_os_str().as_bytes().to_vec())
        } else if metadata.is_dir() {
            ('d', Vec::new())
        } else {
            ('f', fs::read(path).unwrap())
        };
        let time = (metadata.mtime(), metadata.mtime_nsec());
        let within = path.strip_prefix(root).unwrap().to_owned();
        (within, (kind, bytes, metadata.mode() & 0o111, time))
    };
    let found = WalkDir::new(root).into_iter();
    found.map(|entry| describe(entry.unwrap())).collect()
}

fn names_in(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    let names = entries.map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned());
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread")]
async fn folder_arrives_with_its_names_modes_times_and_links() {
    let pair = Pair::new().await;
    pair.write("photos/2026/large", &noise(700_001));
    pair.write("photos/run.sh", b"#!/bin/sh\n");
    pair.write("photos/key", b"secret");
    pair.write("notes.txt", b"");

    let root = pair.bench.path("photos");
    let long = [b'n'; 255];
    let names: [&[u8]; 7] = [
        b"two words",
        "caf\u{e9}".as_bytes(),
        "cafe\u{301}".as_bytes(),
        b"latin \xe9\xff",
        b"-line\nbreak\x1b[2J\\",
        b"...",
        &long,
    ];
    for name in names {
        fs::write(root.join(OsStr::from_bytes(name)), name).unwrap();
    }
    fs::create_dir_all(root.join("empty/inner")).unwrap();
    for (name, text) in [("out", "../../.."), ("etc", "/etc"), ("broken", "none")] {
        symlink(text, root.join(name)).unwrap();
    }
    for (name, mode) in [("run.sh", 0o750), ("key", 0o600)] {
        fs::set_permissions(root.join(name), Permissions::from_mode(mode)).unwrap();
    }
    let old = File::open(root.join("key")).unwrap();
    old.set_modified(UNIX_EPOCH - Duration::from_millis(1_500))
        .unwrap();

    let mut receive = pair.receive("in --json");
    let sent = pair.bench.json(&pair.send_line("photos/ notes.txt")).await;
    let received: serde_json::Value = serde_json::from_str(&receive.succeeds().await).unwrap();
    pair.assert_arrived("photos");
    pair.assert_arrived("notes.txt");
    assert_eq!(names_in(&pair.bench.path("in")), ["notes.txt", "photos"]);
    let key = fs::metadata(pair.bench.path("in/photos/key")).unwrap();
    assert_eq!(key.mode() & 0o777, 0o600);

    for result in [&sent, &received] {
        assert_eq!(result["names"], json!(["notes.txt", "photos"]));
        assert_eq!(result["files"], 11);
    }
    assert_eq!(sent["receivers"][0]["whole"], true);
    assert_eq!(received["from"], pair.ids[0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_transfer_arrives_once() {
    let pair = Pair::new().await;
    let mut sends = Vec::new();
    for name in ["one", "two"] {
        pair.write(name, name.as_bytes());
        sends.push(pair.send(name));
    }
    for _ in &sends {
        pair.receive("in").succeeds().await;
    }
    for send in &mut sends {
        send.succeeds().await;
    }
    fails(&mut pair.receive("in --wait 1"), 6, "nothing was offered").await;

    // A command that has ended is no longer the same transfer.
    fs::remove_dir_all(pair.bench.path("in")).unwrap();
    let mut follow = pair.receive("in --follow");
    for name in ["one", "two"] {
        pair.send(name).succeeds().await;
        pair.assert_arrived(name);
    }
    follow.prints("received two").await;
    follow.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standard_input_reaches_standard_output() {
    let pair = Pair::new().await;
    pair.write("folder/data", &noise(300_000));
    let mut send = pair.bench.command(&pair.send_line("-"));
    send.stdin(File::open(pair.bench.path("folder/data")).unwrap());
    let mut send = Process::spawn(&mut send, &pair.bench.path("send"));

    let received = pair.bench.run(&pair.receive_line("-")).await;
    assert_eq!(code(&received), 0, "{}", errors(&received));
    assert!(received.stdout == noise(300_000));
    send.succeeds().await;

    // Neither a folder, nor an output that fails, counts as received.
    let mut send = pair.send("folder");
    fails(&mut pair.receive("-"), 1, "takes a single file").await;
    send.kill().await;

    let mut send = pair.send("folder/data");
    let mut receive = pair.bench.command(&pair.receive_line("-"));
    receive.stdout(File::create("/dev/full").unwrap());
    let status = ends(
        "receive",
        receive.stderr(std::process::Stdio::null()).status(),
    )
    .await;
    assert_eq!(status.unwrap().code(), Some(1));
    send.logs("cannot write to standard output").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_arguments_name_their_cause() {
    let pair = Pair::new().await;
    pair.write("x/same", b"1");
    pair.write("y/same", b"2");
    let own = format!("--socket a/s send x --to {}", pair.ids[0]);

    for (line, exit, words) in [
        ("--socket a/s send x".to_owned(), 2, "--to"),
        (
            "--socket a/s send x --to anyone".to_owned(),
            2,
            "cannot be anyone",
        ),
        (own, 2, "0 other machines"),
        (pair.send_line("none"), 1, "cannot read none"),
        (pair.send_line("x/same y/same"), 1, "have the name same"),
        (
            pair.send_line("/dev/null"),
            1,
            "neither a file nor a folder",
        ),
        (pair.send_line("x --wait soon"), 2, "must be a time"),
        (pair.send_line("x --wait 1s"), 6, &pair.ids[1]),
        ("--socket b/s receive".to_owned(), 2, "--from"),
        (pair.receive_line("x/same"), 2, "is no folder"),
    ] {
        pair.bench.fails(&line, exit, words).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_audience_gets_an_offer() {
    let server = Machine::first().await;
    let desk = server.admit("--label desk").await;
    let other = server.admit("--label other").await;
    let guest = server.admit("--label visitor --guest").await;
    server.text("group add staff desk server").await;
    fs::write(server.home.path("report"), noise(600_000)).unwrap();

    let start =
        |machine: &Machine, line: &str| spawn(&machine.home, &format!("--socket n/s {line}"));
    let mut outsider = start(&other, "receive in --from anyone");
    let mut wrong_sender = start(&desk, "receive wrong --from visitor");
    let mut send = start(&server, "send report --to staff,visitor");
    send.logs("desk waiting").await;

    for machine in [&desk, &guest] {
        machine.text("receive in --from server").await;
        assert!(fs::read(machine.home.path("in/report")).unwrap() == noise(600_000));
    }
    assert!(send.succeeds().await.contains("desk"));
    outsider.assert_running();
    wrong_sender.assert_running();
    assert!(!other.home.path("in").exists() && !desk.home.path("wrong").exists());

    let line = format!("send in --to members,{}", desk.node.id().await);
    fails(&mut start(&guest, &line), 2, "a guest cannot list").await;

    // An expelled machine is not awaited.
    let mut send = start(&server, "send report --to desk");
    send.logs("desk waiting").await;
    server.text("expel desk").await;
    fails(&mut send, 1, "is expelled").await;
}
