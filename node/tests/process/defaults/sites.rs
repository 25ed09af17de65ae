//! What `deploy` publishes, and what an update keeps.

use std::fs;

use opus_apps::{AppKind, PeerName, Rollout, SignedApp, Spec};
use opus_fetch::{
    Digest,
    manifest::{Index, ListedFile},
};
use opus_ipc::{
    client::Client,
    message::{AppDeploy, ContentPut},
};

use super::{AT, get, node_with_store};
use crate::bench::{Bench, Node, TCP, assert_has, errors, printed, until};

const DEPLOY: &str = "--socket a/s deploy www --name site --copies 0";

async fn serves(bench: &Bench, path: &str, words: &str) {
    until(words, async || get(bench, path).await.contains(words)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deploy_refuses_each_secret_file_of_opus() {
    let bench = Bench::new();
    let _node = node_with_store(&bench).await;
    bench.replace("www/index.html", "one");

    for (line, kind) in [
        ("id new --out www/a.txt", "a key of Opus"),
        ("id new --psk --out www/a.txt", "key of a private network"),
        ("backup www/a.txt", "backup"),
        ("state export api --out www/a.txt", "export"),
    ] {
        bench.text(&format!("{AT} {line}")).await;
        assert_has(&errors(&bench.fails(DEPLOY, 1, "a.txt").await), kind);
        fs::remove_file(bench.path("www/a.txt")).unwrap();
    }

    bench.replace("www/prod.env", "TOKEN=swordfish");
    bench.fails(DEPLOY, 1, "prod.env").await;
    assert!(!bench.text(&format!("{AT} app list")).await.contains("site"));
}

#[tokio::test(flavor = "multi_thread")]
async fn deploy_refuses_the_ticket_of_a_waiting_node() {
    let [server, home] = [Bench::new(), Bench::new()];
    let start = async |bench: &Bench, words: &str| {
        let line = format!("{words} {AT} --data-dir a/d --listen {TCP}");
        Node::new(bench.command(&line), bench.path("a"))
            .started()
            .await
    };
    let mut inviter = start(&server, "create").await;
    let code = server.text(&format!("{AT} invite")).await;
    inviter.kill().await;
    let _waiting = start(&home, &format!("join {code}")).await;

    home.replace("www/index.html", "one");
    fs::copy(home.path(".config/opus/joined.ticket"), home.path("www/a")).unwrap();
    home.fails(DEPLOY, 1, "ticket").await;
}

/// Deploys the owner's key as the one file of `site`, as a program can without `deploy`.
async fn publish_key(bench: &Bench) {
    let path = bench.path(".config/opus/owner.key");
    let (key, _) = opus_keys::Key::open(&path).unwrap();
    let bytes = fs::read(path).unwrap();
    let file = ListedFile {
        path: "owner.key".to_owned(),
        bytes: bytes.len() as u64,
        pieces: vec![Digest::of(&bytes)],
    };
    let mut pieces = Index::default().encode_with(std::slice::from_ref(&file));
    let release = opus_apps::Release {
        kind: opus_apps::ContentKind::Site,
        manifest: Digest::of(&pieces[0]).0,
        files: 1,
        bytes: file.bytes,
    };
    pieces.push(bytes);

    let client = Client::connect(&[bench.path("a/s")], "test").await.unwrap();
    let put = ContentPut {
        app: opus_apps::AppRef::new("site", *key.public()).to_string(),
        pieces: pieces.into_iter().map(Into::into).collect(),
    };
    client.put_content(&put).await.unwrap();

    let mut spec = Spec::new("site", AppKind::Service, 1).unwrap();
    let node = PeerName(client.welcome().id);
    opus_content::set_release(&mut spec, release, node, Rollout::Complete).copies = 0;
    let signed = SignedApp::sign(&spec, &client.welcome().network, key.secret());
    let deploy = AppDeploy {
        signed: signed.unwrap().encode(),
        dry_run: None,
    };
    client.call(&deploy).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_finds_a_published_key_until_an_update() {
    let bench = Bench::new();
    let _node = bench.local("a", "").await;
    let doctor = async || printed(&bench.run(&format!("{AT} doctor")).await);

    publish_key(&bench).await;
    until("the finding", async || {
        doctor().await.contains("FAIL  published")
    })
    .await;
    assert_has(&doctor().await, "owner.key");

    bench.replace("www/index.html", "one");
    bench.text(DEPLOY).await;
    assert_has(&doctor().await, "ok    published");
    let rollback = format!("{AT} deploy --rollback --name site");
    bench.fails(&rollback, 1, "owner.key").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn update_changes_dated_files_but_no_immutable_one() {
    let bench = Bench::new();
    let _node = bench.local("a", "").await;
    bench.replace("www/menu-15dec2026.png", "fish");
    bench.replace("www/app-1f3c9b2e.js", "one");
    bench.text(DEPLOY).await;
    assert_has(&get(&bench, "/menu-15dec2026.png").await, "no-cache");
    assert_has(&get(&bench, "/app-1f3c9b2e.js").await, "immutable");

    bench.replace("www/menu-15dec2026.png", "soup");
    bench.text(DEPLOY).await;
    bench.replace("www/app-1f3c9b2e.js", "two");
    bench.fails(DEPLOY, 1, "app-1f3c9b2e.js").await;
    serves(&bench, "/menu-15dec2026.png", "soup").await;

    let rules = "/*.js\n Cache-Control: no-cache\n/*.png\n Cache-Control: immutable\n";
    bench.replace("www/_headers", rules);
    bench.text(DEPLOY).await;
    bench.replace("www/menu-15dec2026.png", "stew");
    bench.fails(DEPLOY, 1, "menu-15dec2026.png").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn update_keeps_spa_and_dotfiles_until_they_are_ended() {
    let bench = Bench::new();
    let _node = bench.local("a", "").await;
    bench.replace("www/index.html", "page one");
    bench.replace("www/.config.json", "dotfile");
    bench.text(&format!("{DEPLOY} --spa --dotfiles")).await;

    bench.replace("www/index.html", "page two");
    bench.fails(DEPLOY, 0, "as before: --spa, --dotfiles").await;
    serves(&bench, "/account/7", "page two").await;
    assert_has(&get(&bench, "/.config.json").await, "dotfile");

    bench.text(&format!("{DEPLOY} --no-spa")).await;
    serves(&bench, "/account/7", " 404 ").await;
    bench
        .text(&format!("{AT} deploy --rollback --name site"))
        .await;
    bench.fails(DEPLOY, 0, "as before: --spa, --dotfiles").await;

    bench
        .text(&format!("{DEPLOY} --no-spa --no-dotfiles"))
        .await;
    assert_eq!(bench.json(DEPLOY).await["files"], 1);
}
