//! The closed network that `d4153f29` left on disk. The archive's `README.txt` describes its nodes.

use std::fs;

use data_encoding::BASE64;
use walkdir::WalkDir;

use super::{
    archive::{Archive, DB_PORT, GATEWAY_PORT, SITE_PORT, remove_fields, serve_rows, serves},
    becomes, stored,
};
use crate::bench::{
    Release, assert_has, code, errors, eventually, output_of, require_built, until,
};

/// 5 January 2027, two hours after the state was written. Its last code is still open.
const NOW_UNIX_S: i64 = 1_799_128_200;

/// The fifth node's forward to `web`.
const WEB_PORT: u16 = 9_002;

/// An export ends with a hash of this length.
const HASH_BYTES: usize = 32;

/// The commands whose output the archive has for the first node. Later nodes have fewer.
const COMMANDS: [&str; 13] = [
    "app list",
    "name",
    "shares",
    "members",
    "limit",
    "gateway",
    "usage",
    "usage --by epoch",
    "usage --by month",
    "app show api",
    "app show db",
    "app show notes",
    "app show site",
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, xz, faketime, curl"]
async fn each_node_gives_its_stored_output() {
    let Some(archive) = open().await else {
        return;
    };

    let nodes = [
        ("member", COMMANDS.len()),
        ("member", 9),
        ("member", 9),
        ("expelled", 4),
        ("open", 3),
    ];
    for (number, (membership, commands)) in (1..).zip(nodes) {
        let mut node = archive.start(number, "run").await;
        becomes(&node, membership).await;
        archive.text(number, "config check --strict").await;
        assert_prints_all(&archive, number, &COMMANDS[..commands]).await;

        node.kill().await;
        let corrupt = archive.bench.path(&format!("node-{number}/corrupt"));
        assert!(!corrupt.exists(), "{}", node.log());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, xz, faketime, curl"]
async fn owner_and_holder_each_serve_both_releases_of_the_site() {
    let Some(archive) = open().await else {
        return;
    };

    let mut holder = archive.start(2, "run").await;
    serves_folder(&archive, SITE_PORT, "site-2").await;
    holder.kill().await;

    let _owner = archive.start(1, "run").await;
    serves_folder(&archive, GATEWAY_PORT, "site-2").await;
    serves(8_001, "site.test/", "two\n").await;
    serves(GATEWAY_PORT, "inner.test/any/path", "small\n").await;

    let asset = stored(&archive.bench, "site-1/assets/app-1f3c9b2e.js");
    serves(GATEWAY_PORT, "site.test/assets/app-1f3c9b2e.js", &asset).await;

    let curl = async |host: &str, url: &str| {
        let line = format!("-sSkiL --resolve {host}:127.0.0.1 {url}");
        output_of(archive.bench.tool("curl", &line)).await
    };
    let redirected = curl("site.test:8000", "http://site.test:8000/old/").await;
    assert_has(&redirected.to_lowercase(), "location: /talks/");
    assert_has(&redirected.to_lowercase(), "x-release: 2");
    assert_has(
        &curl("own.test:8443", "https://own.test:8443/").await,
        "\r\n\r\ntwo\n",
    );

    let _holder = archive.start(2, "run").await;
    archive.text(1, "deploy --rollback --name site").await;
    serves_folder(&archive, GATEWAY_PORT, "site-1").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, xz, faketime, curl"]
async fn stored_shares_and_permits_work() {
    let Some(archive) = open().await else {
        return;
    };
    serve_rows().await;
    let _owner = archive.start(1, "run").await;
    let _volunteer = archive.start(2, "run").await;
    let _attic = archive.start(3, "run").await;

    serves(GATEWAY_PORT, "site.test/app", "rows").await;
    serves(DB_PORT, "db.test/", "rows").await;
    archive.text(2, "subscribe news --count 0").await;
    succeeds(&archive, 2, "state get notes note").await;
    succeeds(&archive, 3, "state set notes again stored").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, xz, faketime, curl"]
async fn permits_as_text_give_their_rights() {
    let Some(archive) = open().await else {
        return;
    };
    for file in [
        "node-2/permits",
        "node-2/permits.previous",
        "node-3/permits",
    ] {
        fs::remove_file(archive.bench.path(file)).unwrap();
    }
    let _owner = archive.start(1, "run").await;
    let _volunteer = archive.start(2, "run").await;
    let _attic = archive.start(3, "run").await;
    let with_permit = |line: &str, name: &str| {
        let permit = stored(&archive.bench, &format!("permit-{name}.txt"));
        format!("{line} --permit {permit}")
    };

    for (number, line, name) in [
        (2, "subscribe news --count 0", "receive"),
        (2, "forward db 9000:8080 --keep", "connect"),
        (2, "state get notes note", "read"),
        (3, "state set notes again given", "write"),
    ] {
        let is_denied = async || code(&archive.run(number, line).await) == 4;
        until(line, is_denied).await;
        succeeds(&archive, number, &with_permit(line, name)).await;
    }

    // The node of the revoked permit was later expelled.
    let _guest = archive.start(4, "run").await;
    let forward = with_permit("forward db 9004:8080", "revoked");
    let refused = archive.run(4, &forward).await;
    assert_has(&errors(&refused), "expelled");
    assert_eq!(code(&refused), 4);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, xz, faketime, curl"]
async fn store_of_one_host_opens_in_its_last_generation() {
    let Some(archive) = open().await else {
        return;
    };
    let _owner = archive.start(1, "run").await;

    succeeds(&archive, 1, "state get notes note").await;
    for line in [
        "state get notes note",
        "state list notes",
        "state show notes",
    ] {
        archive.assert_prints(1, line, &stem(line)).await;
    }
    for (key, value) in [
        ("note", "first"),
        ("later", "second"),
        ("from-attic", "third"),
    ] {
        assert_eq!(
            archive.text(1, &format!("state get notes {key}")).await,
            value
        );
    }
    assert_eq!(code(&archive.run(1, "state get notes lost").await), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, xz, faketime, curl, opus-apphost"]
async fn copied_store_of_three_hosts_serves_with_its_secret() {
    require_built("opus-apphost");
    let Some(archive) = open().await else {
        return;
    };
    let mut hosts = Vec::new();
    for number in 1..=3 {
        hosts.push(archive.start(number, "run").await);
    }

    for number in 1..=3 {
        assert_eq!(
            succeeds(&archive, number, "state get api greeting").await,
            b"hello"
        );
    }
    for line in ["state list api", "secret list api"] {
        archive.assert_prints(1, line, &stem(line)).await;
    }
    serves(GATEWAY_PORT, "api.test/config/TOKEN", "test-secret-1").await;
    assert_eq!(archive.text(3, "state add api visits 5").await.trim(), "3");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, xz, faketime, curl, opus-apphost"]
async fn export_equals_the_stored_copy_and_restores_all_values() {
    require_built("opus-apphost");
    let Some(archive) = open().await else {
        return;
    };
    let _owner = archive.start(1, "run").await;
    let file = |name: &str| fs::read(archive.bench.path(name)).unwrap();

    let export = succeeds(&archive, 1, "state export api --from server").await;
    assert!(without_time(&export) == without_time(&file("api.state")));

    archive
        .text(1, "state restore api api.state --host server --yes")
        .await;
    for line in ["state list api", "secret list api"] {
        archive.assert_prints(1, line, &stem(line)).await;
    }
    for (key, value) in [
        ("greeting", b"hello".as_slice()),
        ("visits", b"-2"),
        ("empty", b""),
        ("user/café", "crème".as_bytes()),
        ("binary", &file("value.bin")),
        ("from-component", b"written"),
        ("greeting --bucket second", b"other"),
    ] {
        let read = archive.json(1, &format!("state get api {key}")).await;
        assert_eq!(read["value"], BASE64.encode(value), "{key}");
    }
    assert_eq!(archive.json(1, "state show api").await["keys"], 107);

    serves(GATEWAY_PORT, "api.test/kv/greeting", "hello").await;
    serves(GATEWAY_PORT, "api.test/env/GREETING", "hello").await;
    serves(GATEWAY_PORT, "api.test/config/TOKEN", "test-secret-1").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, xz, faketime, curl"]
async fn only_the_open_code_admits_the_former_member() {
    let Some(archive) = open().await else {
        return;
    };
    serve_rows().await;

    // A copied inviter accepts no code until it has met another member.
    let inviter = archive.start(1, "run").await;
    let volunteer = archive.start(2, "run").await;
    inviter.knows(&volunteer.id().await).await;

    let former = archive.start(5, &archive.join("open")).await;
    becomes(&former, "member").await;
    serves(WEB_PORT, "web.test/", "rows").await;
    archive.assert_ended_codes_admit_no_node().await;

    // The stored key of the network still signs.
    archive.text(1, "expel attic").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, xz, faketime, curl"]
async fn backups_restore_identities_keys_state_and_content() {
    let Some(archive) = open().await else {
        return;
    };
    let path = |name: &str| archive.bench.path(name);
    let keys = ["network.key", "owner.key"].map(|name| format!("home-1/.config/opus/{name}"));
    let secrets = keys.each_ref().map(|key| fs::read(path(key)).unwrap());

    for (number, port) in [(1, GATEWAY_PORT), (2, SITE_PORT)] {
        for dir in ["node", "home"] {
            fs::remove_dir_all(path(&format!("{dir}-{number}"))).unwrap();
        }
        // The nodes ran on after their backups, and saw each other again.
        let listed = format!("members-{number}.json");
        let mut members = serde_json::from_str(&stored(&archive.bench, &listed)).unwrap();
        remove_fields(&mut members, &["last_seen"]);
        archive.bench.replace(&listed, &members.to_string());

        let restore = format!("restore node-{number}.backup --data-dir node-{number}");
        archive.text(number, &restore).await;

        let mut node = archive.start(number, "run").await;
        becomes(&node, "member").await;
        // A backup has the last save of the month's traffic, which the archive's output exceeds.
        assert_prints_all(&archive, number, &COMMANDS[..8]).await;
        serves_folder(&archive, port, "site-2").await;
        node.kill().await;
    }
    assert!(keys.map(|key| fs::read(path(&key)).unwrap()) == secrets);
}

async fn open() -> Option<Archive> {
    Archive::open(Release::FOURTH, NOW_UNIX_S).await
}

/// Compares the identity, and the output of each command.
async fn assert_prints_all(archive: &Archive, number: u16, commands: &[&str]) {
    let id = format!("id show --key node-{number}/identity.key");
    archive.assert_prints(number, &id, "id").await;

    for line in commands {
        archive.assert_prints(number, line, &stem(line)).await;
    }
}

/// The start of the name of the file with a command's output.
fn stem(line: &str) -> String {
    line.replace(" --by", "").replace(' ', "-")
}

/// Repeats a command until it succeeds, and returns its output.
async fn succeeds(archive: &Archive, number: u16, line: &str) -> Vec<u8> {
    eventually(line, async || {
        let output = archive.run(number, line).await;
        output.status.success().then_some(output.stdout)
    })
    .await
}

/// Waits until a local port serves each file of a folder, except the rules.
async fn serves_folder(archive: &Archive, port: u16, folder: &str) {
    let root = archive.bench.path(folder);
    for entry in WalkDir::new(&root).sort_by_file_name() {
        let file = entry.unwrap().into_path();
        let name = file.strip_prefix(&root).unwrap().to_str().unwrap();
        if file.is_file() && !name.starts_with('_') {
            let body = fs::read_to_string(&file).unwrap();
            serves(port, &format!("site.test/{name}"), &body).await;
        }
    }
}

/// An export without the two parts that differ each time: `created_s` and the final hash.
fn without_time(export: &[u8]) -> Vec<u8> {
    let field = b"\"created_s\":";
    let mut windows = export.windows(field.len());
    let start = windows.position(|window| window == field).unwrap() + field.len();
    let digits = export[start..]
        .iter()
        .take_while(|byte| byte.is_ascii_digit());
    [
        &export[..start],
        &export[start + digits.count()..export.len() - HASH_BYTES],
    ]
    .concat()
}
