//! Keys, secrets and permits.

use std::{fs::File, process::Output};

use serde_json::json;

use super::{AT_OWNER, feed, own, own_fails, own_json, with_store};
use crate::bench::{Bench, assert_has, code, ends, errors, noise, printed, until};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn values_counters_and_conditions_work_from_the_shell() {
    let (bench, _node) = with_store("").await;

    own(&bench, "state set api user/ada one --if-rev 0").await;
    own_fails(&bench, "state set api user/ada two --if-rev 0", 1, "exists").await;
    let found = own_json(&bench, "state get api user/ada").await;
    assert_eq!(found["value"], "b25l");
    let line = format!("state set api user/ada two --if-rev {}", found["rev"]);
    own(&bench, &line).await;
    assert_eq!(own(&bench, "state get api user/ada").await, "two");

    assert_eq!(own(&bench, "state add api n").await, "1\n");
    assert_eq!(own(&bench, "state add api n -5").await, "-4\n");
    own_fails(&bench, "state add api user/ada 1", 1, "bad_request").await;

    let binary = noise(256 << 10);
    assert_eq!(
        code(&feed(&bench, "state set api file -", &binary).await),
        0
    );
    let read = bench.run(&format!("{AT_OWNER} state get api file")).await;
    assert!(read.stdout == binary);

    own(&bench, "state set api n other --bucket b").await;
    assert_eq!(own(&bench, "state list api --bucket b").await, "n\n");
    assert_eq!(own(&bench, "state list api user/").await, "user/ada\n");
    own(&bench, "state delete api file").await;
    own_fails(&bench, "state get api file", 1, "not_found").await;
    let listed = own_json(&bench, "state list api --local").await;
    assert_eq!(listed, json!({"keys": ["n", "user/ada"]}));
    assert_eq!(own_json(&bench, "state show api").await["keys"], 3);

    own(&bench, "state delete api user/ --prefix").await;
    assert_eq!(own(&bench, "state list api").await, "n\n");
    assert_has(&own(&bench, "limit").await, "reserved for stores");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn status_lists_a_store_without_a_component() {
    let (bench, _node) = with_store("").await;

    let status = bench.run(&format!("{AT_OWNER} status")).await;
    assert_has(&printed(&status), "store  kept by this node");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn input_beyond_a_limit_is_refused_with_its_code() {
    let (bench, _node) = with_store("--state-max 1KiB").await;

    let mut endless = bench.command(&format!("{AT_OWNER} state set api k -"));
    endless.stdin(File::open("/dev/zero").unwrap());
    let refusal = ends("the refusal", endless.output()).await.unwrap();
    assert_eq!(code(&refusal), 1);
    assert_has(&errors(&refusal), "too_large");

    let long = "k".repeat(1_000);
    own_fails(&bench, &format!("state get api {long}"), 1, "too_large").await;
    own_fails(&bench, &format!("state set api k {long}"), 1, "quota").await;
    own(&bench, "state create api --state-max 2KiB").await;
    own(&bench, &format!("state set api k {long}")).await;

    own_fails(&bench, "state create api --state-max 2GiB", 2, "1 GiB").await;
    own_fails(&bench, "state get other k", 1, "not_found").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn secrets_are_listed_by_name_and_are_no_keys() {
    let (bench, node) = with_store("").await;

    let set = feed(&bench, "secret set api TOKEN", b"swordfish\n").await;
    assert_eq!(code(&set), 0, "{}", errors(&set));
    own_fails(&bench, "secret set api EMPTY", 1, "empty").await;

    assert_eq!(own(&bench, "secret list api").await, "TOKEN\n");
    assert_eq!(own(&bench, "state list api").await, "");
    assert!(!node.log().contains("swordfish"));

    own(&bench, "secret delete api TOKEN").await;
    assert_eq!(own(&bench, "secret list api").await, "");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn other_nodes_get_only_the_right_of_their_permit() {
    let (bench, owner) = with_store("").await;
    let guest = bench.join("g", &owner, "").await;
    let id = guest.id().await;
    let key = "--key .config/opus/owner.key";
    let permit = async |role: &str| {
        let line = format!("app permit api --node {id} --role {role} {key}");
        format!("--permit {}", own(&bench, &line).await)
    };
    let exit = async |line: &str| code(&as_stranger(&bench, line).await);
    own(&bench, "state set api k one").await;
    until("the spec", async || exit("app show api").await == 0).await;

    assert_eq!(exit("state get api k").await, 4);
    let (connect, read) = (permit("connect").await, permit("read").await);
    assert_eq!(exit(&format!("state get api k {connect}")).await, 4);
    assert_eq!(exit(&format!("state set api k two {read}")).await, 4);
    assert_eq!(exit(&format!("state get api k {read}")).await, 0);
    let remembered = as_stranger(&bench, "state get api k").await;
    assert_eq!(printed(&remembered), "one");

    let write = permit("write").await;
    assert_eq!(exit(&format!("state set api k two {write}")).await, 0);
    assert_eq!(exit(&format!("secret list api {write}")).await, 4);
    assert_eq!(exit(&format!("state export api {write}")).await, 4);
    assert_eq!(exit(&format!("secret list api {key}")).await, 0);
    assert!(!bench.path("g/home").exists(), "a key was created");

    own(&bench, &format!("app revoke api --node {id} {key}")).await;
    until("the refusal", async || exit("state get api k").await == 4).await;
}

/// Runs a command at the node `g`, without the owner's default key.
pub(super) async fn as_stranger(bench: &Bench, line: &str) -> Output {
    let mut command = bench.command(&format!("--socket g/s {line}"));
    command.env("HOME", bench.path("g/home"));
    ends(line, command.output()).await.unwrap()
}
