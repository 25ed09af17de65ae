//! Command lines that scripts rely on.

use clap::CommandFactory;

use super::*;

#[test]
fn clap_definition_is_valid() {
    Cli::command().debug_assert();
}

#[test]
fn version_is_the_second_word() {
    let line = Cli::command().render_version();
    let words: Vec<&str> = line.split_whitespace().take(2).collect();
    assert_eq!(words, ["opus-node", env!("CARGO_PKG_VERSION")]);
}

#[test]
fn accepts_command_lines_that_scripts_use() {
    for line in [
        "run --data-dir D --socket S --listen /ip4/127.0.0.1/tcp/0 \
         --listen /ip4/127.0.0.1/udp/0/quic-v1 --bootstrap A --no-mdns",
        "--socket S status --json",
        "id new --out owner.key",
        "id new --psk --out psk --json",
        "app sign app.toml --key owner.key --out x.app",
        "--socket S app deploy x.app",
        "app init ticker.toml --kind multicast",
        "config show --origin",
        "publish ticker --file F",
        "subscribe ticker --out F",
        "events -f",
        "overlays --json",
        "overlays ticker",
        "prices --json",
        "prices set --link-price 2.5 --provider AS1234 --inside 0.3 --link P=400 --link Q=none",
        "prices reset",
        "app tune ticker --alpha 1.1 --key owner.key",
        "app tune chat --k 2 --key owner.key --dry-run",
        "app tune ticker --auto --key owner.key",
        "dicast --json",
        "dicast load --scope cluster",
        "dicast 40 --level 2",
        "dicast load --parts --json",
        "--socket S dicast define my-app.t --function mean --min -40 --max 60 --eps .5 --json",
        "dicast define n --function count --min 0 --max 1 --eager --inexact --age 500",
        "dicast set my-app.t -3.5 --hold",
        "dicast set w 1 --weight 0.5",
        "dicast --socket S --json set w 1",
        "app logs ticker -f",
        "app digest ./kv --json",
        "resolve kv --near 12D3KooW --count 2 --json",
        "resolve kv -w",
        "call node.status {}",
        "deploy a.wasm --name api --state --host A --host B --staleness any --state-max 1MiB",
        "deploy --rollback --name api --allow https://example.org:8443",
        "--json state add api n -5 --if-rev 3 --bucket b --key K",
        "state set api k - --permit P",
        "state list api prefix --local",
        "state restore api F --host A --yes --key K",
        "secret set api TOKEN --key K",
        "limit --up 8 Mbit/s --month none --carry attached --data-dir D",
        "join CODE --yes --listen /ip4/127.0.0.1/tcp/0",
        "invite --with-key --propose limits.up=200Mbit/s --propose site=lab",
    ] {
        let words = std::iter::once("opus-node").chain(line.split_whitespace());
        assert!(Cli::try_parse_from(words).is_ok(), "{line}");
    }
}

#[test]
fn rejects_invalid_numbers_and_missing_options() {
    for line in [
        "dicast set t nan",
        "app tune ticker --key owner.key",
        "app tune ticker --alpha 2 --k 2 --key owner.key",
        "app tune ticker --alpha wide --key owner.key",
        "dicast set t inf",
        "dicast set t warm",
        "state set api k",
        "state restore api F --yes",
        "secret set api token swordfish",
        "prices set",
        "prices set --link P",
        "prices set --link P=cheap",
        "dicast define t --function mean --min 0",
    ] {
        let words = std::iter::once("opus-node").chain(line.split_whitespace());
        assert!(Cli::try_parse_from(words).is_err(), "{line}");
    }
}
