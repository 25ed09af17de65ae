//! Runs pages as written: creates their files, runs their commands and compares the output.

use std::{collections::BTreeSet, fs};

use super::{
    bench::{
        Bench, Namespaces, Process, TCP, free_address, require_built, require_programs, until,
        wait_timeout,
    },
    clients::shell::{HAS_NODE_JS, HAS_PYTHON, require, run},
};

/// The README's lines that build or install. The scripts in `tools/xtask/dist` run the builds.
const BUILD_LINES: [&str; 6] = [
    "sudo install ~/.cargo/bin/opus-* /usr/local/bin",
    "cargo install --locked --git \"file://$PWD\" opus-node",
    "cargo install --locked --git \"file://$PWD\" opus-apphost",
    "cargo install --locked --git \"file://$PWD\" opus-live",
    "cargo run --profile demo --bin opus-demo",
    "cargo test",
];

/// The fenced blocks of the page: language and text.
fn blocks(page: &str) -> impl Iterator<Item = (&str, &str)> {
    let fenced = page.split("\n```").skip(1).step_by(2);
    fenced.filter_map(|block| block.split_once('\n'))
}

/// Replaces the ports of the page, which may be in use here, with free ones.
fn with_free_ports(script: &str) -> String {
    let [server, client] = [(); 2].map(|()| free_address().port().to_string());
    let parts = script.split("8000").map(|it| it.replace("9000", &client));
    parts.collect::<Vec<_>>().join(&server)
}

#[tokio::test]
#[ignore = "needs curl, pip, npm"]
async fn tutorial_runs_as_written() {
    let bench = Bench::new();
    let probe = format!("curl --version && {HAS_PYTHON} && {HAS_NODE_JS}");
    require(&bench, &probe).await;
    run_page(&bench, include_str!("../../../docs/guides/tutorial.md")).await;

    // The page's server shows this folder, which must have no key.
    assert_eq!(fs::read_dir(bench.path("public")).unwrap().count(), 1);
}

#[tokio::test]
#[ignore = "needs curl"]
async fn hosting_page_runs_as_written() {
    run_page_with_node(include_str!("../../../docs/guides/hosting.md")).await;
}

#[tokio::test]
#[ignore = "needs curl, rustdoc"]
async fn moving_page_runs_as_written() {
    require_programs(&["curl", "rustdoc"]);
    run_page(
        &Bench::new(),
        include_str!("../../../docs/guides/moving.md"),
    )
    .await;
}

#[tokio::test]
#[ignore = "long: installs three toolchains, for a release build; needs curl, pip, npm, wasm32"]
async fn components_page_runs_as_written() {
    run_page_with_node(include_str!("../../../docs/guides/components.md")).await;
}

#[tokio::test]
#[ignore = "long: installs a toolchain, for a release build; needs curl, npm, opus-apphost"]
async fn guestbook_page_runs_as_written() {
    let bench = Bench::new();
    require_built("opus-apphost");
    require(&bench, &format!("curl --version && {HAS_NODE_JS}")).await;
    run_page(&bench, include_str!("../../../docs/guides/guestbook.md")).await;
}

#[tokio::test]
#[ignore = "needs routers, ffmpeg, curl, pip, ssh, /usr/sbin/sshd"]
async fn readme_runs_as_written() {
    let bench = Bench::new();
    let mut probe = Namespaces::ALL.command();
    let probe = probe
        .args(["ip", "link", "add", "type", "veth"])
        .output()
        .await;
    assert!(
        probe.as_ref().is_ok_and(|output| output.status.success()),
        "this test needs network namespaces with veth: {probe:?}"
    );
    require_built("opus-live");
    require_programs(&["ffmpeg", "curl", "ssh"]);
    require(&bench, HAS_PYTHON).await;

    let (examples, program) = readme_examples();
    bench.replace("examples", &examples.join("\n"));
    bench.replace("example.py", program);
    let (_, install) = program.lines().next().unwrap().split_once("# ").unwrap();
    let script = format!(
        "python3 -m venv venv\n(. venv/bin/activate; cd \"$SRC\"; {install})\n\
         PATIENCE_S={} unshare -rnpf --kill-child --mount-proc \
         bash \"$SRC/node/tests/process/tutorial/readme.sh\"",
        wait_timeout().as_secs()
    );
    run(&bench, &script).await;
    let ran = fs::read_to_string(bench.path("ran")).unwrap();
    let known: BTreeSet<_> = ran.lines().chain(BUILD_LINES).collect();
    assert_eq!(BTreeSet::from_iter(examples), known, "update readme.sh");
}

/// The README's commands, from blocks and from sentences, and its Python program.
fn readme_examples() -> (Vec<&'static str>, &'static str) {
    let page = include_str!("../../../README.md");
    let mut examples: Vec<_> = page.split('`').skip(1).step_by(2).collect();
    examples.retain(|it| it.contains(' ') && (it.starts_with("opus-") || it.starts_with("cargo ")));
    let mut program = None;
    for (language, text) in blocks(page) {
        if language == "python" && program.is_none() {
            program = Some(text);
        } else {
            examples.extend(text.lines().map(|it| it.split(" #").next().unwrap().trim()));
        }
    }
    (examples, program.unwrap())
}

async fn run_page_with_node(page: &str) {
    let bench = Bench::new();
    let line = format!("run --listen {TCP} --no-mdns");
    let _node = Process::spawn(&mut bench.command(&line), &bench.path("node"));
    until("the node", async || {
        bench.run("status").await.status.success()
    })
    .await;
    require(&bench, "curl --version").await;
    run_page(&bench, page).await;
}

async fn run_page(bench: &Bench, page: &str) {
    let (mut commands, mut printed) = (Vec::new(), Vec::new());
    for (language, text) in blocks(page) {
        match language {
            "sh" => commands.push(text),
            "text" => printed.push(text),
            "" => {}
            _ => {
                // The first line is a comment with the file's name.
                let name = text.split_whitespace().nth(1).unwrap();
                fs::write(bench.path(name), text).unwrap();
            }
        }
    }
    let output = run(bench, &with_free_ports(&commands.join("\n"))).await;
    assert!(!printed.is_empty());
    for line in printed {
        assert!(output.lines().any(|it| it == line), "{line}: {output}");
    }
}
