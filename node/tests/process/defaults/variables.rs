//! Variables and secrets arrive as people save and type them.

use std::{fs, process::Stdio};

use opus_daemon::backup::export::ExportReader;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{AT, node_with_store, piped};
use crate::{
    bench::{Bench, PROGRAM, assert_has, code, ends, errors, require_programs},
    hosting::with_component,
};

/// The secrets of `api`, as `NAME=VALUE`.
async fn secrets(bench: &Bench) -> Vec<String> {
    let export = bench.run(&format!("{AT} state export api")).await.stdout;
    let entries = ExportReader::new(&export[..]).unwrap().batch().unwrap();
    let entries = entries.unwrap_or_default().into_iter();
    entries
        .map(|entry| format!("{}={}", entry.key, String::from_utf8_lossy(&entry.value)))
        .collect()
}

/// The variables of the live release of `site`, as its replicas read them.
async fn variables(bench: &Bench) -> Vec<String> {
    let view = bench.json(&format!("{AT} app show site")).await;
    let digest = view["spec"]["content"]["current"]["manifest"].as_str();
    let dir = fs::read_dir(bench.path("a/d/content")).unwrap().next();
    let dir = opus_content::PieceDir::new(dir.unwrap().unwrap().path());

    let manifest = dir.manifest(&digest.unwrap().parse().unwrap()).unwrap();
    let pairs = manifest.index.env.iter();
    pairs
        .map(|(name, value)| format!("{name}={value}"))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs opus-apphost"]
async fn update_keeps_variables_until_they_are_removed() {
    let bench = with_component();
    let _node = bench.local("a", "").await;
    let deploy = format!("{AT} deploy www --name site --copies 0");
    bench.replace("public.env", "\u{feff}export A=\"$HOME\"\r\nB = old\r\n");

    for (options, expected) in [
        (
            "--env-file public.env --env B=new",
            &["A=$HOME", "B=new"][..],
        ),
        ("--env C=1", &["A=$HOME", "B=new", "C=1"]),
        ("--unset-env A", &["B=new", "C=1"]),
        ("", &["B=new", "C=1"]),
        ("--env none", &[]),
    ] {
        bench.text(&format!("{deploy} {options}")).await;
        assert_eq!(variables(&bench).await, expected, "{options}");
    }

    let key = format!("-----BEGIN PRIVATE KEY-----\n{}\n-----END", "A".repeat(64));
    bench.replace("secret.env", &format!("KEY='{key}'"));
    let line = format!("{deploy} --env-file secret.env");
    bench.fails(&line, 1, "KEY is a private key").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn secrets_are_imported_whole_or_not_at_all() {
    let bench = Bench::new();
    let _node = node_with_store(&bench).await;
    let import = format!("{AT} secret import api prod.env");

    bench.replace("prod.env", "A=one\nB=\"swordfish\n");
    let refused = bench.fails(&import, 1, "prod.env, line 2").await;
    assert!(!errors(&refused).contains("swordfish"));
    assert!(secrets(&bench).await.is_empty());

    bench.replace("prod.env", "export A=pa$HOME\r\nB='1\n2'\nC=\n");
    bench.text(&import).await;
    for (line, input) in [("import api", "D=x"), ("set api E", "\u{feff}x\r\n\r\n")] {
        let output = piped(&bench, &format!("{AT} secret {line}"), input.as_bytes()).await;
        assert_eq!(code(&output), 0, "{}", errors(&output));
    }
    let expected = ["A=pa$HOME", "B=1\n2", "C=", "D=x", "E=x"];
    assert_eq!(secrets(&bench).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs script"]
async fn prompt_hides_a_long_secret_and_takes_all_of_it() {
    require_programs(&["script"]);
    let bench = Bench::new();
    let _node = node_with_store(&bench).await;
    let mut command = bench.command_of("script".as_ref(), "/dev/null -qec");
    command.arg(format!("'{PROGRAM}' {AT} secret set api LONG"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut terminal = command.spawn().unwrap();

    let mut screen = terminal.stdout.take().unwrap();
    while ends("the prompt", screen.read_u8()).await.unwrap() != b'\n' {}
    let long = "x".repeat(5_000);
    let keys = terminal.stdin.as_mut().unwrap();
    keys.write_all(format!("{long}\r\x04").as_bytes())
        .await
        .unwrap();

    let mut shown = String::new();
    ends("the end", screen.read_to_string(&mut shown))
        .await
        .unwrap();
    assert_has(&shown, "is set");
    assert!(!shown.contains("xx"), "{shown}");
    assert_eq!(secrets(&bench).await, [format!("LONG={long}")]);
}
