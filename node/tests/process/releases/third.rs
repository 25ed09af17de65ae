//! The closed network that `9f07bb16` left on disk. The archive's `README.txt` describes its nodes.

use super::{
    END_OF_2026_UNIX_S,
    archive::{Archive, DB_PORT, GATEWAY_PORT, SITE_PORT, serve_rows, serves},
    becomes, stored,
};
use crate::bench::{Release, output_of, require_built};

/// The rate that the first node has measured and stored.
const UPLINK_BITS_PER_S: u64 = 8_179_440;

async fn open() -> Option<Archive> {
    Archive::open(Release::THIRD, END_OF_2026_UNIX_S).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, xz, faketime, curl"]
async fn each_node_gives_its_stored_output() {
    let Some(archive) = open().await else {
        return;
    };

    for (number, membership) in (1..).zip(["member", "member", "expelled", "joining"]) {
        let mut node = archive.start(number, "run").await;
        becomes(&node, membership).await;
        archive.text(number, "config check --strict").await;

        let id = format!("id show --key node-{number}/identity.key");
        archive.assert_prints(number, &id, "id").await;
        archive.assert_prints(number, "members", "members").await;
        if membership == "member" {
            for line in [
                "app list",
                "app show site",
                "app show db",
                "name",
                "limit",
                "gateway",
                "shares",
                "usage",
                "usage --by epoch",
                "usage --by month",
            ] {
                let stem = line.replace(" --by", "").replace(' ', "-");
                archive.assert_prints(number, line, &stem).await;
            }
        }

        if number == 1 {
            let status = archive.json(number, "status").await;
            assert_eq!(status["uplink"]["bits_per_s"], UPLINK_BITS_PER_S);
        }

        node.kill().await;
        assert!(
            !archive
                .bench
                .path(&format!("node-{number}/corrupt"))
                .exists()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, xz, faketime, curl, opus-apphost"]
async fn owner_and_holder_each_serve_stored_content_alone() {
    let Some(archive) = open().await else {
        return;
    };
    let large = stored(&archive.bench, "site-2/large.txt");

    let mut holder = archive.start(2, "run").await;
    serves(SITE_PORT, "site.test/", "two\n").await;
    serves(SITE_PORT, "site.test/large.txt", &large).await;
    holder.kill().await;

    let _owner = archive.start(1, "run").await;
    serves(GATEWAY_PORT, "site.test/large.txt", &large).await;
    serves(GATEWAY_PORT, "inner.test/any/path", "small\n").await;
    require_built("opus-apphost");
    serves(GATEWAY_PORT, "hello.test/", "hello").await;

    // No authority runs, so both certificates come from the disk.
    for host in ["own.test", "site.test"] {
        let line = format!("-sSk --resolve {host}:8443:127.0.0.1 https://{host}:8443/");
        assert_eq!(output_of(archive.bench.tool("curl", &line)).await, "two\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, xz, faketime, curl"]
async fn stored_shares_permits_and_previous_content_work() {
    let Some(archive) = open().await else {
        return;
    };
    serve_rows().await;
    let _owner = archive.start(1, "run").await;
    let _holder = archive.start(2, "run").await;
    serves(DB_PORT, "db.test/", "rows").await;

    let subscribe = "subscribe news --count 0";
    let permit = stored(&archive.bench, "permit-receive.txt");
    archive.text(2, subscribe).await;
    archive
        .text(2, &format!("{subscribe} --permit {permit}"))
        .await;

    archive
        .text(1, "deploy --rollback --name site --key owner.key")
        .await;
    serves(SITE_PORT, "site.test/", "one\n").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, xz, faketime, curl"]
async fn only_open_codes_admit_nodes() {
    let Some(archive) = open().await else {
        return;
    };
    let _inviter = archive.start(1, "run").await;
    becomes(&archive.start(4, "run").await, "member").await;
    becomes(&archive.start(5, &archive.join("open")).await, "member").await;

    archive.assert_ended_codes_admit_no_node().await;

    // The stored key of the network still signs.
    archive.text(1, "invite").await;
}
