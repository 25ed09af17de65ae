//! Each command that changes a running node is killed after each of its requests, run twice at
//! once, and run between a start and a crash. A site must stay in service throughout.

use std::{
    collections::BTreeMap, fs, io, os::unix::fs::PermissionsExt, path::Path, process::Stdio,
};

use opus_apps::PeerName;
use opus_core::NodeId;
use opus_ipc::message::NodeStatus;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, UnixListener, UnixStream},
};

use crate::{
    bench::{
        Bench, Namespaces, Node, TCP, ask, assert_has, chmod, code, errors, printed, serves, until,
    },
    hosting::with_component,
};

/// Later requests only poll.
const REQUESTS_MAX: usize = 14;

/// A command and its effect. `#` stands for a fresh number, `PEER` for a peer id that follows from
/// it, `OWNER` for the owner, and `CODE` for the code that the commands before have printed.
/// `SELF` and `MEMBER` are the peer ids of the node and of the one that has joined it.
#[derive(Clone, Copy)]
struct ChangeCase {
    /// The commands that it needs first.
    before: &'static [&'static str],
    command: &'static str,
    /// The command that shows the effect.
    query: &'static str,
    /// Words in its output. With a leading `!`, they must be missing.
    shows: &'static str,
}

const fn case(
    before: &'static [&'static str],
    command: &'static str,
    query: &'static str,
    shows: &'static str,
) -> ChangeCase {
    ChangeCase {
        before,
        command,
        query,
        shows,
    }
}

const BAN: &str = "app ban x#.OWNER";
const PIN: &str = "name x# x#.OWNER";
const GATEWAY: &str = "gateway add site http://x#.test";
const SHARE: &str = "share 81 --name x# --keep";
const DEPLOY_SPEC: &str = "app deploy x#.app";
const DEPLOY_SITE: &str = "deploy www --name x# --copies 0";

#[rustfmt::skip]
const SETTINGS: [ChangeCase; 10] = [
    case(&[], BAN, "limit", "x#."),
    case(&[BAN], "app unban x#.OWNER", "limit", "!x#."),
    case(&[], PIN, "name", "x#."),
    case(&[PIN], "name x# --forget", "name", "!x#."),
    case(&[], GATEWAY, "gateway", "x#."),
    case(&[GATEWAY], "gateway remove http://x#.test", "gateway", "!x#."),
    case(&[], "forward site #:80 --keep", "shares", "#:80"),
    case(&[], "invite --label x#.", "members", "x#."),
    case(&["invite --label x#."], "invite --cancel CODE", "members", "!x#."),
    case(&[], "expel PEER", "members", "PEER"),
];

#[rustfmt::skip]
const SPECS: [ChangeCase; 8] = [
    case(&[], SHARE, "shares", "x#."),
    case(&[SHARE], "shares stop x#", "shares", "!x#."),
    case(&[], DEPLOY_SPEC, "app list", "x#."),
    case(&[DEPLOY_SPEC], "app tune x# --alpha 3 --key owner.key", "app show x#", "knob\":3"),
    case(&[DEPLOY_SPEC], "app retire x#", "app show x#", "\"retired\":true"),
    case(&[], "app revoke guarded --node PEER --key owner.key", "app show guarded", "PEER"),
    case(&[DEPLOY_SPEC], "app update next#.app", "app show x#", "\"version\":2"),
    case(&[], DEPLOY_SITE, "app show x#", "\"files\":1"),
];

const CREATE_STORE: &str = "state create x# --state-max 1MiB";
const DEPLOY_STATE: &str = "deploy app.wasm --name x# --state --state-max 1MiB";
const RESTORE_STORE: &str = "state restore x# saved --host SELF --yes";

#[rustfmt::skip]
const STORES: [ChangeCase; 6] = [
    case(&[], CREATE_STORE, "state show x#", "\"settled\":true"),
    case(&[CREATE_STORE], "state create x# --staleness 7s", "state show x#", "_ms\":7000"),
    case(&[CREATE_STORE], RESTORE_STORE, "state list x#", "exported"),
    case(&[CREATE_STORE], "state set x# written 1", "state list x#", "written"),
    case(&[RESTORE_STORE], "state delete x# exported", "state list x#", "!exported"),
    case(&[], DEPLOY_STATE, "state show x#", "\"settled\":true"),
];

#[rustfmt::skip]
const WITH_MEMBER: [ChangeCase; 2] = [
    case(&[], "members rename MEMBER m#", "members", "m#"),
    case(&[RESTORE_STORE], "state create x# --host MEMBER", "state show x#", "!SELF"),
];

struct ChangedNode {
    node: Node,
    bench: Bench,
    owner: String,
    id: String,
    member: String,
    last_number: u32,
    codes: BTreeMap<u32, String>,
}

impl ChangedNode {
    fn fill(&self, text: &str, number: u32) -> String {
        let peer = PeerName(NodeId::from_index(number)).to_string();
        text.replace('#', &number.to_string())
            .replace("OWNER", &self.owner)
            .replace("SELF", &self.id)
            .replace("MEMBER", &self.member)
            .replace("PEER", &peer)
            .replace("CODE", self.codes.get(&number).map_or("", String::as_str))
    }

    fn line(&self, text: &str, number: u32) -> String {
        format!("--socket n/s {}", self.fill(text, number))
    }

    /// Returns the number for another run of the command.
    async fn prepare(&mut self, case: ChangeCase) -> u32 {
        self.last_number += 1;
        let number = self.last_number;
        let spec = format!("name = \"x{number}\"\nkind = \"multicast\"\nversion = 1\n");
        self.bench.sign(&format!("x{number}"), &spec).await;
        self.bench
            .sign(&format!("next{number}"), &spec.replace("= 1", "= 2"))
            .await;
        for command in case.before {
            let output = self.bench.text(&self.line(command, number)).await;
            if let Some(code) = output.split_whitespace().last() {
                self.codes.insert(number, code.to_owned());
            }
        }
        number
    }

    async fn await_effect(&self, case: ChangeCase, number: u32) {
        let query = self.line(case.query, number);
        let words = self.fill(case.shows.trim_start_matches('!'), number);
        until(&self.line(case.command, number), async || {
            let shown = self.bench.json(&query).await.to_string();
            shown.contains(&words) != case.shows.starts_with('!')
        })
        .await;
        serves(80, "up").await;
    }

    /// Kills the command once the node has `count` requests. Returns whether it had ended before.
    async fn run_until(&self, line: &str, count: usize) -> bool {
        drop(fs::remove_file(self.bench.path("n/cut")));
        let listener = UnixListener::bind(self.bench.path("n/cut")).unwrap();
        let mut command = self.bench.command(&line.replace("n/s", "n/cut"));
        let mut child = command
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();

        let pass_on = async {
            let (mut from_command, mut to_command) = listener.accept().await?.0.into_split();
            let (mut from_node, mut to_node) =
                UnixStream::connect(&self.node.socket).await?.into_split();
            tokio::spawn(async move { tokio::io::copy(&mut from_node, &mut to_command).await });
            for _ in 0..count {
                let length = from_command.read_u32().await?;
                to_node.write_u32(length).await?;
                tokio::io::copy(&mut (&mut from_command).take(length.into()), &mut to_node).await?;
            }
            io::Result::Ok(())
        };
        if pass_on.await.is_ok() {
            child.kill().await.unwrap();
            return false;
        }
        assert!(child.wait().await.unwrap().success(), "{line}");
        true
    }

    async fn cancel_at_each_step(&mut self, case: ChangeCase) {
        // The first request is the greeting.
        for count in 2..=REQUESTS_MAX {
            let number = self.prepare(case).await;
            let line = self.line(case.command, number);
            let has_ended = self.run_until(&line, count).await;
            if !has_ended {
                // This fails if the first run has had its effect.
                self.bench.run(&line).await;
            }
            self.await_effect(case, number).await;
            if has_ended {
                break;
            }
        }
    }

    async fn check(&mut self, case: ChangeCase) {
        self.cancel_at_each_step(case).await;

        let numbers = [self.prepare(case).await, self.prepare(case).await];
        let [first, second] = numbers.map(|number| self.line(case.command, number));
        self.restart().await;
        tokio::join!(self.bench.text(&first), self.bench.text(&second));
        self.restart().await;
        for number in numbers {
            self.await_effect(case, number).await;
        }
    }

    async fn restart(&mut self) {
        self.node.kill().await;
        self.node.start().await;
    }
}

async fn node_with_site() -> ChangedNode {
    let bench = Bench::new();
    let server = TcpListener::bind("127.0.0.1:81").await.unwrap();
    tokio::spawn(async move { while server.accept().await.is_ok() {} });
    let command = bench.command(&format!(
        "create --socket n/s --data-dir n/d --listen {TCP}"
    ));
    let node = Node::new(command, bench.path("n")).started().await;

    let guarded = bench
        .deploy("n", "guarded", "service", "[access]\nserve = \"owner\"\n")
        .await;
    fs::copy(
        bench.path("owner.key"),
        bench.path(".config/opus/owner.key"),
    )
    .unwrap();
    bench.replace("www/index.html", "up");
    bench
        .text("--socket n/s deploy www --name site --copies 0")
        .await;
    bench
        .text("--socket n/s gateway add site http://site.test")
        .await;

    let owner = guarded.split_once('.').unwrap().1.to_owned();
    ChangedNode {
        id: node.id().await,
        member: String::new(),
        node,
        bench,
        owner,
        last_number: 2_000,
        codes: BTreeMap::new(),
    }
}

async fn check_all(cases: &[ChangeCase]) {
    if !Namespaces::NETWORK.enter().await {
        return;
    }
    let mut changed = node_with_site().await;
    for &case in cases {
        changed.check(case).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn changes_of_settings_survive_interruptions() {
    check_all(&SETTINGS).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn changes_of_specs_survive_interruptions() {
    check_all(&SPECS).await;
}

/// Also has the file `saved`, an export with the key `exported`.
async fn node_with_export() -> ChangedNode {
    let changed = node_with_site().await;
    for command in [CREATE_STORE, "state set x# exported 1"] {
        changed.bench.text(&changed.line(command, 1)).await;
    }

    let export = changed.bench.run("--socket n/s state export x1").await;
    fs::write(changed.bench.path("saved"), export.stdout).unwrap();
    changed
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, opus-apphost; only waits"]
async fn changes_of_stores_survive_interruptions() {
    if !Namespaces::NETWORK.enter().await {
        return;
    }
    let mut changed = node_with_export().await;
    let component = with_component();
    fs::copy(component.path("www"), changed.bench.path("app.wasm")).unwrap();

    for case in STORES {
        changed.check(case).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces; only waits"]
async fn changes_with_a_member_survive_interruptions() {
    if !Namespaces::NETWORK.enter().await {
        return;
    }
    let mut changed = node_with_export().await;
    let invitation = changed.bench.json("--socket n/s invite").await;

    let home = Bench::new();
    let join = home.command(&format!(
        "join {} --socket n/s --data-dir n/d --listen {TCP} --set hosting=all",
        invitation["code"].as_str().unwrap()
    ));
    let member = Node::new(join, home.path("n")).started().await;
    becomes_member(&member).await;
    changed.member = member.id().await;

    for case in WITH_MEMBER {
        changed.cancel_at_each_step(case).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn rival_specs_of_a_partition_have_one_lasting_winner() {
    let bench = Bench::new();
    let mut loser = bench.local("a", "").await;
    let winner = bench.local("b", "").await;
    bench.deploy("a", "db", "service", "").await;
    bench
        .deploy(
            "b",
            "db",
            "service",
            "[access]\nserve = \"owner\"\nconnect = \"owner\"\n",
        )
        .await;

    let bridge = bench
        .join(
            "c",
            &winner,
            &format!("--bootstrap {}", loser.address("/tcp/").await),
        )
        .await;
    until("the loser is told", async || {
        let output = bench.run("--socket a/s doctor").await;
        code(&output) == 5 && printed(&output).contains("also deployed at another node")
    })
    .await;

    drop((winner, bridge));
    loser.stop().await;
    loser.start().await;
    assert_has(
        &bench.json("--socket a/s app show db").await.to_string(),
        r#""connect":"owner""#,
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn changes_of_limits_survive_interruptions() {
    if !Namespaces::NETWORK.enter().await {
        return;
    }
    let mut changed = node_with_site().await;
    let month = case(&[], "limit --month #GB", "limit", ":#000000000,");
    let disk = case(&[], "limit --disk #MB", "limit", ":#000000,");
    changed.cancel_at_each_step(month).await;

    changed
        .bench
        .replace(".config/opus/opus.toml", "limits.down = \"808 Mbit/s\"\n");
    assert!(!changed.run_until("--socket n/s reload", 2).await);
    changed.bench.text("--socket n/s reload").await;
    changed
        .await_effect(case(&[], "reload", "call node.config {}", "# Mbit/s"), 808)
        .await;

    changed.restart().await;
    let lines = [month.command, "reload", disk.command].map(|line| changed.line(line, 777));
    futures::future::join_all(lines.iter().map(|line| changed.bench.text(line))).await;
    for _ in 0..2 {
        changed.await_effect(month, 777).await;
        changed.await_effect(disk, 777).await;
        changed.restart().await;
    }
}

fn count_files(dir: &Path) -> usize {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| 1 + count_files(&entry.path())).sum()
}

async fn becomes_member(node: &Node) {
    until("the node is a member", async || {
        let status = ask(&node.socket, &NodeStatus {}).await;
        status.is_ok_and(|status| status.membership.as_deref() == Some("member"))
    })
    .await;
}

/// Runs `words` in a new home, kills it once it has created `files` files, and repeats it. Also
/// returns whether the first run had become a member.
async fn start_after_a_kill(words: &str, files: usize) -> (Node, Bench, bool) {
    let home = Bench::new();
    let line = format!("{words} --socket n/s --data-dir n/d --listen {TCP} --no-mdns");
    let mut node = Node::new(home.command(&line), home.path("n"));
    let before = count_files(&home.path(""));

    node.spawn();
    let has_files = async {
        while count_files(&home.path("")) < before + files {
            tokio::task::yield_now().await;
        }
    };
    let is_last_step = tokio::select! {
        () = has_files => false,
        () = becomes_member(&node) => true,
    };
    node.kill().await;

    (node.started().await, home, is_last_step)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn create_and_join_can_be_repeated_after_a_kill_at_each_file() {
    for files in 1.. {
        let (_server, home, has_created) = start_after_a_kill("create", files).await;
        let invitation = home.json("--socket n/s invite").await;
        let join = format!("join {}", invitation["code"].as_str().unwrap());
        let (guest, _guest_home, has_joined) = start_after_a_kill(&join, files).await;

        becomes_member(&guest).await;
        let key_dir = home.path(".config/opus").metadata().unwrap();
        assert_eq!(key_dir.permissions().mode() & 0o077, 0);
        if has_created && has_joined {
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_simultaneous_joins_has_an_effect() {
    let flags = format!("--socket n/s --data-dir n/d --listen {TCP} --no-mdns");
    let (mut servers, mut lines) = (Vec::new(), Vec::new());
    for name in ["first", "second"] {
        let home = Bench::new();
        let create = home.command(&format!("create --network {name} {flags}"));
        let node = Node::new(create, home.path("n")).started().await;
        let invitation = home.json("--socket n/s invite").await;
        lines.push(format!(
            "join {} {flags}",
            invitation["code"].as_str().unwrap()
        ));
        servers.push((node, home));
    }

    let home = Bench::new();
    fs::create_dir(home.path("n")).unwrap();
    let joins = lines.iter().map(|line| Box::pin(home.run(line)));
    let (refused, loser, _running) = futures::future::select_all(joins).await;
    assert_has(&errors(&refused), "nothing has changed");

    let winner = ["second", "first"][loser];
    assert_has(
        &fs::read_to_string(home.path(".config/opus/joined.toml")).unwrap(),
        winner,
    );
    until("the winner is a member", async || {
        let status = home.json("--socket n/s status").await;
        status["network"] == winner && status["membership"] == "member"
    })
    .await;
}

/// Stands in for systemctl. It keeps the unit's state in files, and kills its caller after the
/// call with the number `LAST_CALL`.
const SYSTEMCTL: &str = r#"#!/bin/sh
echo "$2" >>calls
case $2 in
  daemon-reload) cat .config/systemd/user/opus-node.service >loaded || rm -f loaded ;;
  reenable) cat loaded >enabled ;;
  restart) cat loaded >active ;;
  stop) rm active ;;
  disable) rm enabled ;;
  is-enabled) test -e enabled ;;
  show) test -e active && echo active || echo inactive ;;
esac
code=$?
[ "$(wc -l <calls)" = "$LAST_CALL" ] && kill -9 $PPID
exit $code
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn service_commands_can_be_repeated_after_a_kill_at_each_call() {
    if !Namespaces::MOUNTS.enter().await {
        return;
    }
    crate::system::mount(&["-t", "tmpfs", "none"], "/run".as_ref());
    fs::create_dir_all("/run/systemd/system").unwrap();
    let home = Bench::new();
    home.replace("bin/systemctl", SYSTEMCTL);
    chmod(home.path("bin/systemctl"), 0o755);

    let succeeds = async |action: &str, last_call: u32| {
        fs::write(home.path("calls"), "").unwrap();
        let mut command = home.command(&format!("service {action} --user"));
        command.env("PATH", "bin:/usr/bin:/bin");
        command.env("LAST_CALL", last_call.to_string());
        command.output().await.unwrap().status.success()
    };
    let state = || ["loaded", "enabled", "active"].map(|file| home.path(file).exists());

    for (action, opposite, calls) in [("install", "uninstall", 5), ("uninstall", "install", 7)] {
        for last_call in 1..=calls + 1 {
            assert!(succeeds(opposite, 0).await);
            assert_eq!(
                succeeds(action, last_call).await,
                last_call > calls,
                "{action}"
            );

            assert!(succeeds(action, 0).await, "{action} after call {last_call}");
            assert_eq!(
                state(),
                [action == "install"; 3],
                "{action} after call {last_call}"
            );
        }
    }

    let both = tokio::join!(succeeds("install", u32::MAX), succeeds("install", u32::MAX));
    assert_eq!((both, state()), ((true, true), [true; 3]));
}
