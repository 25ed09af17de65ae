//! `backup` and `restore` of real nodes.

use std::fs;

use serde_json::json;

use super::{
    becomes, invite,
    machines::{admit, lists},
    refuses, start,
};
use crate::bench::{Bench, TCP};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn restored_server_knows_later_uses_and_expulsions() {
    let [server, witness, thief, heir] = [(); 4].map(|()| Bench::new());
    let mut first = start(&server, "create", TCP).await;
    let mut stolen = admit(&server, &thief, "--label stolen").await;
    let (used, _) = invite(&server, "--label witness").await;
    let (unused, _) = invite(&server, "").await;
    let file = heir.path("saved");
    let saved = server
        .json(&format!("--socket n/s backup {}", file.display()))
        .await;
    assert_eq!(saved["keys"], json!(["network.key"]));

    let second = start(&witness, &used, TCP).await;
    becomes(&second, "member").await;
    let stolen_id = stolen.id().await;
    stolen.kill().await;
    server.text("--socket n/s expel stolen").await;
    lists(&witness, &stolen_id, "state", json!("expelled")).await;
    let (id, address) = (first.id().await, first.address("tcp").await);
    first.kill().await;

    heir.text("restore saved --data-dir n/data").await;
    let restored = start(&heir, "run", address.split("/p2p").next().unwrap()).await;
    assert_eq!(restored.id().await, id);
    refuses(&used, "used up").await;
    becomes(&start(&thief, "run", TCP).await, "expelled").await;
    let newcomer = Bench::new();
    becomes(&start(&newcomer, &unused, TCP).await, "member").await;
    heir.text("--socket n/s members rename witness laptop")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_backup_changes_nothing() {
    let [server, other, empty] = [Bench::new(), Bench::new(), Bench::new()];
    let mut first = start(&server, "create", TCP).await;
    server.text("--socket n/s backup saved").await;
    server
        .fails("restore saved --data-dir n/data", 1, "a node runs")
        .await;

    let whole = fs::read(server.path("saved")).unwrap();
    for (bytes, words) in [
        (&whole[..whole.len() / 2], "truncated"),
        (b"PK", "not a backup"),
    ] {
        fs::write(empty.path("file"), bytes).unwrap();
        empty.fails("restore file", 1, words).await;
        assert_eq!(fs::read_dir(empty.path("")).unwrap().count(), 1);
    }

    let mut second = start(&other, "create", TCP).await;
    let id = second.id().await;
    second.stop().await;
    fs::write(other.path("file"), whole).unwrap();
    other
        .fails("restore file --data-dir n/data", 1, "--force")
        .await;
    assert_eq!(second.start().await.peer_id, id);

    first.stop().await;
    server.text("backup saved --data-dir n/data").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_refuses_settings_that_it_cannot_read() {
    let server = Bench::new();
    start(&server, "create", TCP).await.stop().await;
    server.replace("pasted.toml", "\npsk_file = \u{201c}/x/psk\u{201d}\n");

    let line = "backup saved --data-dir n/data --config pasted.toml";
    let output = server.run(line).await;
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && errors.contains("line 2"),
        "{errors}"
    );
    assert!(!server.path("saved").exists());
}
