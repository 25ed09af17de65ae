//! Sites that homes deploy, other homes host, and the server's gateway serves.

use std::{fs, process::Stdio};

use anyhow::{Context, ensure};
use opus_harness::{errors, scaled};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::Child,
    time::{Instant, timeout_at},
};

use super::{
    results::Failures,
    setup::{SERVER, command},
};
use crate::{
    Bed,
    bed::{PATIENCE, directory},
};

/// `f2` and `o2` are behind routers with random ports.
const VOLUNTEERS: [&str; 5] = ["b2", "f2", "j2", "o2", "v2"];

const GATEWAY_PORT: u16 = 8_000;

/// The default of `deploy --copies`.
const HOLDERS: u64 = 2;

/// The second host of each team deploys a site, all at once.
pub(super) async fn run(bed: &Bed, teams: &[Vec<String>]) -> anyhow::Result<String> {
    for host in VOLUNTEERS {
        command(bed, host, "limit --hosting all").await?;
    }

    let begun = Instant::now();
    let owners = teams.iter().map(|team| team[1].as_str());
    let deployments: Vec<_> = owners.clone().map(|owner| deploy(bed, owner)).collect();

    let deadline = begun + scaled(2 * PATIENCE);
    let mut failures = Failures::default();
    for (owner, deployment) in owners.zip(deployments) {
        if let Err(error) = serve(bed, owner, deployment?, deadline).await {
            failures.add(&format!("site of {owner}"), error);
        }
    }

    failures.ensure_none()?;
    Ok(format!(
        "{} deployed and served in {:.1?}",
        teams.len(),
        begun.elapsed()
    ))
}

fn deploy(bed: &Bed, owner: &str) -> anyhow::Result<Child> {
    let folder = directory(owner).join("public");
    fs::create_dir_all(&folder)?;
    fs::write(folder.join("index.html"), page(owner))?;

    let mut deploy = bed.client(owner, &format!("deploy public --name site-{owner} --json"))?;
    Ok(deploy
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?)
}

/// Waits for a deployment, adds its site to the gateway, and requests the page once.
async fn serve(bed: &Bed, owner: &str, deployment: Child, deadline: Instant) -> anyhow::Result<()> {
    let output = timeout_at(deadline, deployment.wait_with_output()).await;
    let output = output.context("`deploy` does not end")??;
    ensure!(
        output.status.success(),
        "deploy: {}",
        errors(&output).trim()
    );

    let deployed: Value = serde_json::from_slice(&output.stdout)?;
    let holders = &deployed["holders"];
    ensure!(
        holders.as_u64() >= Some(HOLDERS),
        "{holders} of {HOLDERS} holders"
    );

    let app = deployed["app"]
        .as_str()
        .context("`deploy` prints no name")?;
    let add = format!("gateway add {app} http://{owner}.test:{GATEWAY_PORT}");
    command(bed, SERVER, &add).await?;
    request_page(bed, owner).await
}

/// Requests the page of each deployed site.
pub(super) async fn visit(bed: &Bed, teams: &[Vec<String>]) -> anyhow::Result<String> {
    let begun = Instant::now();
    for team in teams {
        request_page(bed, &team[1]).await?;
    }
    Ok(format!("{} served in {:.1?}", teams.len(), begun.elapsed()))
}

async fn request_page(bed: &Bed, owner: &str) -> anyhow::Result<()> {
    let mut stream = bed.connect(SERVER, GATEWAY_PORT)?;
    let request = format!("GET / HTTP/1.0\r\nHost: {owner}.test\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;

    let mut reply = String::new();
    let read = timeout_at(
        Instant::now() + scaled(PATIENCE / 4),
        stream.read_to_string(&mut reply),
    )
    .await;
    read.context("the gateway does not reply")??;
    ensure!(
        reply.ends_with(&page(owner)),
        "the gateway replies {reply:.300}"
    );
    Ok(())
}

/// About 50 kB.
fn page(owner: &str) -> String {
    format!("<p>{owner}</p>\n").repeat(5_000)
}
