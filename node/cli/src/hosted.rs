//! The parts of `app show` and `status` that describe hosted applications.

use std::io::{self, Write};

use opus_api::page::words::Unit;
use opus_apps::{ContentKind, Release};
use opus_ipc::message::ContentLine;
use serde_json::{Value, json};

use super::output::table;

const NO_HOLDER: &str =
    "no holder answers; unless the service is private, start the owner's node or deploy again";

/// Adds the holders and the replicas to the JSON of `app show`.
pub(super) fn add_to(document: &mut Value, lines: &[ContentLine]) {
    let holders = lines.iter().filter(|it| it.role == "holder");
    document["holders"] = holders.map(|it| json!(it)).collect();
    let replicas = lines.iter().filter(|it| it.running).map(|it| {
        json!({
            "node": it.node, "requests": it.requests, "errors": it.errors,
            "requests_per_s": it.requests_per_min as f64 / 60.0,
            "latency_ms": it.latency_us as f64 / 1e3,
        })
    });
    document["replicas"] = replicas.collect();
}

/// Writes the nodes of one application.
pub(super) fn show_holders(
    to: &mut dyn Write,
    lines: &[ContentLine],
    release: Release,
) -> io::Result<()> {
    let size = Unit::Bytes.about(release.bytes);
    writeln!(
        to,
        "  content  {}, {size}, files: {}",
        release.kind.name(),
        release.files
    )?;
    if lines.is_empty() {
        return writeln!(to, "  {NO_HOLDER}");
    }
    let holders = lines
        .iter()
        .filter(|it| it.role == "holder" && it.ready)
        .count();
    writeln!(
        to,
        "  holders  {holders}\n  replicas {}\n",
        lines.iter().filter(|it| it.running).count()
    )?;
    let rows = lines
        .iter()
        .filter(|it| it.role != "spare" || it.problem.is_some())
        .map(|it| {
            vec![
                it.node.clone(),
                if it.running { "replica" } else { &it.role }.to_owned(),
                format!("{:.1}", it.requests_per_min as f64 / 60.0),
                format!("{:.1} ms", it.latency_us as f64 / 1e3),
                it.requests.to_string(),
                it.errors.to_string(),
                state_of(it, release),
            ]
        });
    table(
        to,
        &[
            "NODE",
            "ROLE",
            "REQUESTS/S",
            "LATENCY",
            "REQUESTS",
            "ERRORS",
            "COPY",
        ],
        rows,
    )
}

/// Names a cause if no holder answers, or if all willing nodes have failed.
pub(super) fn missing_content(lines: &[ContentLine]) -> Option<String> {
    if lines.is_empty() {
        return Some(NO_HOLDER.to_owned());
    }
    let willing = lines.iter().filter(|it| it.role != "owner");
    let problems: Option<Vec<_>> = willing.map(|it| it.problem.as_deref()).collect();
    Some(format!(
        "no willing node can host it: {}",
        problems?.first()?
    ))
}

/// Describes what a deployment waits for.
pub(super) fn progress(lines: &[ContentLine], release: Release) -> String {
    let holders = lines.iter().filter(|it| it.role == "holder");
    let states: Vec<_> = holders.map(|it| state_of(it, release)).collect();
    if !states.is_empty() {
        states.join("; ")
    } else if release.kind == ContentKind::Wasm && !lines.iter().any(|it| it.ready) {
        "compiling here, and looking for willing nodes".to_owned()
    } else {
        "looking for willing nodes".to_owned()
    }
}

/// Describes how far a node is with `release`.
fn state_of(line: &ContentLine, release: Release) -> String {
    match &line.problem {
        Some(problem) => format!("failed: {problem}"),
        None if line.ready => "ready".to_owned(),
        None if line.bytes < release.bytes => format!("{} %", 100 * line.bytes / release.bytes),
        None if release.kind == ContentKind::Wasm && line.role != "owner" => "compiling".to_owned(),
        None => "stored".to_owned(),
    }
}

/// Writes the applications that this node holds.
pub(super) fn show_held(to: &mut dyn Write, lines: &[ContentLine]) -> io::Result<()> {
    if lines.is_empty() {
        return Ok(());
    }
    let rows = lines.iter().map(|it| {
        let state = match &it.problem {
            Some(problem) => problem,
            None if it.running => "running",
            None if it.ready => "standby",
            None if it.role == "owner" => "deployed here",
            None => "preparing",
        };
        vec![
            it.app.clone(),
            Unit::Bytes.about(it.bytes),
            it.requests.to_string(),
            state.to_owned(),
        ]
    });
    writeln!(to)?;
    table(
        to,
        &["HOSTED (NAME.OWNER)", "SIZE", "REQUESTS", "STATE"],
        rows,
    )?;
    if lines.iter().any(|it| it.role == "holder") {
        writeln!(
            to,
            "To bar one and delete its content: opus-node app ban APP"
        )?;
    }
    Ok(())
}
