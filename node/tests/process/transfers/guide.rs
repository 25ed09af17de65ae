//! The guide's examples. The commands of a block run at once, each at the machine of its comment.

use std::{fs, path::Path};

use futures::future::join_all;

use super::list;
use crate::{
    audiences::Machine,
    bench::{PROGRAM, noise, output_of},
};

#[tokio::test(flavor = "multi_thread")]
async fn guide_runs_as_written() {
    let desk = Machine::first_named("desk").await;
    let laptop = desk.admit("--label laptop --group staff").await;
    let nas = desk.admit("--label nas --group staff").await;
    let machines = [("desk", &desk), ("laptop", &laptop), ("nas", &nas)];
    desk.lists(&nas.node.id().await).await;
    desk.home.replace("notes.txt", "notes");
    desk.home.replace("photos/2026/index", "first");
    fs::write(desk.home.path("photos/large"), noise(2_000_000)).unwrap();

    let page = include_str!("../../../../docs/guides/files.md");
    let blocks = page.split("```sh\n").skip(1);
    let blocks: Vec<_> = blocks
        .map(|rest| rest.split_once("```").unwrap().0)
        .collect();
    let copies = [
        vec![(&laptop, "Inbox/photos")],
        vec![(&laptop, "Team/photos"), (&nas, "Team/photos")],
        vec![(&laptop, "Inbox/photos")],
        vec![],
    ];
    assert_eq!(blocks.len(), copies.len());

    let programs = Path::new(PROGRAM).parent().unwrap().display();
    for (number, (block, copies)) in blocks.iter().zip(copies).enumerate() {
        desk.home.replace("photos/2026/index", &number.to_string());
        let run = |line: &str| {
            let (_, machine) = machines
                .iter()
                .find(|(name, _)| line.ends_with(name))
                .unwrap();
            let mut shell = machine.home.command_of(Path::new("bash"), "-o pipefail -c");
            shell.arg(line).env("OPUS_SOCKET", "n/s");
            shell.env("PATH", format!("{programs}:/usr/bin:/bin"));
            output_of(shell)
        };
        join_all(block.lines().map(run)).await;

        for (machine, copy) in copies {
            assert!(
                list(&machine.home.path(copy)) == list(&desk.home.path("photos")),
                "{block}"
            );
        }
    }
    assert!(fs::read(nas.home.path("photos/large")).unwrap() == noise(2_000_000));
}
