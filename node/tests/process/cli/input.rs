//! Input as people give it: wrong files, pasted values, and text that could control a terminal.

use std::fs;

use crate::bench::{
    Bench, PROGRAM, Process, TCP, assert_has, code, ends, errors, printed, require_programs,
};

const HOSTILE: &str = "x\x1b[2J\u{9b}\u{202e}\r\x07\nforged";

#[track_caller]
fn assert_is_text(shown: &str) {
    assert_has(shown, "[2J\\u");
    assert!(
        !shown.contains(['\x1b', '\u{9b}', '\u{202e}', '\x07']),
        "{shown:?}"
    );
}

#[tokio::test]
async fn refuses_huge_and_endless_files() {
    let bench = Bench::new();
    let _node = bench.local("a", "").await;
    bench.deploy_film("a").await;
    fs::File::create(bench.path("big"))
        .unwrap()
        .set_len(5 << 30)
        .unwrap();
    for line in [
        "app sign FILE --key owner.key --out x",
        "app sign film.toml --key FILE --out x",
        "app digest FILE",
        "config check --config FILE",
        "--socket a/s app deploy FILE",
        "--socket a/s app update film.app --program FILE",
        &format!("run --listen {TCP} --psk-file FILE"),
        "join -",
    ] {
        for file in ["big", "/dev/zero"] {
            let mut command = bench.command(&line.replace("FILE", file));
            command.stdin(fs::File::open(bench.path(file)).unwrap());
            let output = ends(line, command.output()).await.unwrap();
            assert_ne!(code(&output), 0, "{line}");
            assert_has(&errors(&output), "at most");
        }
    }
    bench.fails("id show --key a", 1, "is a directory").await;
}

#[tokio::test]
#[ignore = "slow; only waits"]
async fn waits_for_a_late_writer_and_says_so() {
    let bench = Bench::new();
    bench.tool("mkfifo", "pipe").status().await.unwrap();
    let mut command = bench.command("config show --config pipe");
    let mut show = Process::spawn(&mut command, &bench.path("show"));
    show.logs("waiting for a writer of the pipe").await;
    fs::write(bench.path("pipe"), "site = 'late'").unwrap();
    assert_has(&show.succeeds().await, "\"late\"");
}

#[tokio::test]
async fn accepts_pasted_names_addresses_and_permits() {
    let bench = Bench::new();
    let node = bench.local("a", "").await;
    let app = bench
        .deploy("a", "news", "multicast", "[access]\nsend = 'owner'")
        .await;
    let address = node.address("tcp").await;
    let line = format!("--socket a/s app permit news --node {address} --role send --key owner.key");
    let permit = bench.text(&line).await;
    for (line, value, result) in [
        ("app show", app.as_str(), app.as_str()),
        ("invite --address", &address, &address),
        ("publish news --permit", permit.trim(), "news"),
    ] {
        let (head, tail) = value.split_at(40);
        for form in ["“|”", "`|`.", " <\u{200b}|>\r\n", "> |"] {
            let gap = if form == "> |" { "\r\n> " } else { "\u{200b}" };
            let pasted = form.replace('|', &format!("{head}{gap}{tail}"));
            let mut command = bench.command(&format!("--socket a/s --json {line}"));
            let output = ends(line, command.arg(&pasted).output()).await.unwrap();
            assert!(printed(&output).contains(result), "{pasted}: {output:?}");
            if value == address {
                let mut command = bench.command("config show");
                let output = command.env("OPUS_BOOTSTRAP", &pasted).output().await;
                assert_has(&printed(&output.unwrap()), &format!("[\"{address}\"]"));
            }
        }
    }
    bench
        .fails("--socket a/s app show news.", 1, "the owner")
        .await;
}

#[tokio::test]
async fn file_name_stays_text_in_results_and_errors() {
    let bench = Bench::new();
    let mut command = bench.command("id new --json --out");
    let created = printed(&command.arg(HOSTILE).output().await.unwrap());
    assert_is_text(&created);
    let document: serde_json::Value = serde_json::from_str(&created).unwrap();
    assert_eq!(document["file"], HOSTILE);
    let refused = errors(&command.output().await.unwrap());
    assert_is_text(&refused);
    assert!(!refused.contains("\nforged"), "{refused}");
}

#[tokio::test]
#[ignore = "needs script"]
async fn payload_is_escaped_only_for_a_terminal() {
    require_programs(&["script"]);

    let bench = Bench::new();
    let _node = bench.local("a", "").await;
    bench.deploy_film("a").await;
    bench.replace("sent", HOSTILE);
    bench
        .text("--socket a/s publish film --file sent --sinks 0")
        .await;
    let line = "--socket a/s subscribe film --last 1";
    assert_eq!(bench.text(line).await, HOSTILE);
    let mut script = bench.tool("script", "/dev/null -qec");
    script.arg(format!("'{PROGRAM}' {line}"));
    let mut terminal = Process::spawn(&mut script, &bench.path("terminal"));
    assert_is_text(&terminal.succeeds().await);
}
