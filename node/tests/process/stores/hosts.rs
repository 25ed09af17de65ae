//! Choosing, changing and losing the hosts of a store.

use serde_json::json;

use super::{AT_OWNER, HOSTING, host_flags, own, own_fails, own_json, table, with_store};
use crate::{
    audiences::Machine,
    bench::{Bench, assert_has, code, errors, until},
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn store_serves_after_all_its_hosts_are_copied() {
    let (bench, owner) = with_store("").await;
    let others = [
        bench.join("b", &owner, HOSTING).await,
        bench.join("c", &owner, HOSTING).await,
    ];
    let hosts = host_flags(&[&owner, &others[0], &others[1]]).await;
    own(&bench, &format!("state create api {hosts}")).await;
    own(&bench, "state add api n").await;

    let address = owner.address("/tcp/").await;
    let mut nodes: Vec<_> = [owner].into_iter().chain(others).collect();
    nodes[0]
        .command
        .args(["--listen", address.split("/p2p").next().unwrap()]);
    for node in &mut nodes {
        node.kill().await;
    }
    for name in ["a", "b", "c"] {
        let copied = bench
            .tool("cp", &format!("-a {name}/d {name}/copy"))
            .status()
            .await;
        assert!(copied.unwrap().success());
        std::fs::remove_dir_all(bench.path(name).join("d")).unwrap();
        std::fs::rename(bench.path(name).join("copy"), bench.path(name).join("d")).unwrap();
    }

    nodes[0].start().await;
    own_fails(
        &bench,
        "state get api n",
        6,
        "waits for a leader or for all hosts",
    )
    .await;
    for node in &mut nodes[1..] {
        node.start().await;
    }
    until("the store serves", async || {
        bench
            .run(&format!("{AT_OWNER} state get api n"))
            .await
            .stdout
            == b"1"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn expulsion_of_the_only_host_needs_consent() {
    let server = Machine::first().await;
    let attic = server.admit("--label attic").await;
    server.admit("--label desk").await;
    attic.text("limit --hosting all").await;
    server.text("state create notes --host attic").await;

    let refused = "--socket n/s expel attic";
    server.home.fails(refused, 1, "the store of notes").await;
    assert_has(&server.text("expel attic --dry-run --json").await, "notes.");
    server.text("expel desk").await;
    server.text("state set notes k v").await;
    server.text("expel attic --yes").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn store_moves_and_replaces_a_dead_host() {
    let (bench, owner) = with_store("").await;
    let first = bench.join("b", &owner, HOSTING).await;
    let second = bench.join("c", &owner, HOSTING).await;
    let mut third = bench.join("d", &owner, HOSTING).await;
    let unwilling = bench.join("e", &owner, "").await;
    own(&bench, "state add api n").await;
    let founded = table(&bench).await;

    let hosts = host_flags(&[&first, &unwilling]).await;
    let line = format!("state create api {hosts}");
    own_fails(&bench, &line, 1, &unwilling.id().await).await;
    assert_eq!(table(&bench).await, founded);

    let hosts = host_flags(&[&first, &second, &third]).await;
    own(&bench, &format!("state create api {hosts}")).await;
    assert_eq!(own(&bench, "state add api n").await, "2\n");

    third.kill().await;
    let hosts = host_flags(&[&first, &second, &owner]).await;
    own(&bench, &format!("state create api {hosts}")).await;
    assert_eq!(own(&bench, "state add api n").await, "3\n");

    let moved = table(&bench).await;
    let ids = [first.id().await, second.id().await, owner.id().await];
    assert_eq!(moved["hosts"], json!(ids));
    assert_eq!(moved["group"], founded["group"]);
    assert!(moved["former"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn simultaneous_commands_found_one_store() {
    let bench = Bench::new();
    let _nodes = bench.nodes(["a", "b"], HOSTING).await;
    bench.text("id new --out key").await;

    let (here, there) = tokio::join!(
        bench.run("--socket a/s state create api --key key"),
        bench.run("--socket b/s state create api --key key"),
    );

    assert!(code(&here) == 0 || code(&there) == 0, "{}", errors(&here));
    for failed in [here, there].iter().filter(|output| code(output) != 0) {
        assert_has(&errors(failed), "another command");
    }
    assert_eq!(own(&bench, "state add api n --key key").await, "1\n");
    let sum = bench.text("--socket b/s state add api n --key key").await;
    assert_eq!(sum, "2\n");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn dropped_table_returns_but_a_retired_store_does_not() {
    let (bench, _node) = with_store("--staleness any").await;
    own(&bench, "state set api k one").await;
    let founded = table(&bench).await;

    let spec = "name = \"api\"\nkind = \"service\"\nversion = 9\n[access]\nserve = \"owner\"\n";
    bench.replace("api.toml", spec);
    own(
        &bench,
        "app sign api.toml --key .config/opus/owner.key --out api.app",
    )
    .await;
    own(&bench, "app update api.app").await;
    assert_eq!(table(&bench).await, founded);
    bench.replace("api.toml", &spec.replace('9', "10"));
    own(&bench, "app sign api.toml --out api.app").await;
    update_as_program(&bench).await;
    assert!(table(&bench).await.is_null());

    own(&bench, "state create api").await;
    assert_eq!(table(&bench).await, founded);
    assert_eq!(own(&bench, "state get api k").await, "one");

    own(&bench, "app retire api").await;
    let again = bench.run(&format!("{AT_OWNER} state create api")).await;
    assert_has(&errors(&again), "generation 2 starts empty");
    assert_eq!(own_json(&bench, "state show api").await["keys"], 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn revoking_or_banning_at_a_host_warns() {
    let (bench, owner) = with_store("").await;
    let host = bench.join("b", &owner, HOSTING).await;
    let hosts = host_flags(&[&owner, &host]).await;
    own(&bench, &format!("state create api {hosts}")).await;

    let key = "--key .config/opus/owner.key";
    let line = format!("{AT_OWNER} app revoke api --node {} {key}", host.id().await);
    assert_has(&errors(&bench.run(&line).await), "remains a host");
    own_fails(
        &bench,
        &format!("state create api {hosts}"),
        1,
        "is revoked",
    )
    .await;

    let banned = bench.run("--socket b/s app ban api").await;
    assert_has(&errors(&banned), "deletes this node's copy");
    until("the deletion", async || {
        crate::disk::bytes_below(&bench.path("b/d/stores")) < 4_096
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn node_that_never_saw_the_table_founds_no_second_store() {
    let (bench, owner) = with_store("").await;
    own(&bench, "state set api k one").await;
    let spec = "name = \"api\"\nkind = \"service\"\nversion = 9\n[access]\nserve = \"owner\"\n";
    bench.replace("api.toml", spec);
    let sign = "app sign api.toml --key .config/opus/owner.key --out api.app";
    own(&bench, sign).await;
    update_as_program(&bench).await;

    let _late = bench.join("b", &owner, "").await;
    until("the spec", async || {
        code(&bench.run("--socket b/s app show api").await) == 0
    })
    .await;
    let create = "--socket b/s state create api";
    bench.fails(create, 2, "--host").await;
    let line = format!("{create} {}", host_flags(&[&owner]).await);
    bench.fails(&line, 1, "knows a store of this name").await;

    assert_eq!(own(&bench, "state get api k").await, "one");
}

/// Deploys `api.app` as it is. The command would put the store's table back.
async fn update_as_program(bench: &Bench) {
    let update = opus_ipc::message::AppUpdate {
        signed: std::fs::read(bench.path("api.app")).unwrap(),
        dry_run: None,
    };
    let socket = AT_OWNER.trim_start_matches("--socket ");
    crate::bench::ask(&bench.path(socket), &update)
        .await
        .unwrap();
}
