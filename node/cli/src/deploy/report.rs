//! The result of `deploy`, and the commands that may follow it.

use opus_api::page::words::Unit;
use opus_apps::{Circle, PermitRole, Release, Spec};
use opus_ipc::message::ContentLine;
use serde_json::json;

use super::spread::Spread;
use crate::{
    exit::{Exit, Failure},
    output::{Output, warn},
    owner::OwnedApp,
    show::show_allowed,
    state::show_table,
};

pub(super) fn conclude(
    spread: &Spread,
    app: &OwnedApp,
    lines: &[ContentLine],
    output: &mut Output,
) -> Result<Exit, Failure> {
    let Release {
        kind, files, bytes, ..
    } = spread.release;
    let OwnedApp { app: name, spec } = app;
    let copies = spec.wanted_copies();
    let others = lines.iter().filter(|line| line.role != "owner");
    let holders = others.filter(|line| line.ready).count();
    warn_of_shortfall(spec, lines, holders, copies);

    let table = spec.state.as_deref();
    let keeps_store = table.is_some_and(|table| table.has_member(spread.client.welcome().id));
    let offline = if holders > 0 && copies > 0 && !keeps_store {
        ", so this node may go offline"
    } else if copies == 0 && table.is_none() && spec.is_private() {
        ", so this node must stay online; name others with --host"
    } else {
        ""
    };

    let mut document = json!({
        "app": name, "version": spec.version, "kind": kind,
        "files": files, "bytes": bytes, "holders": holders,
    });
    if let Some(table) = table {
        document["state"] = json!(table);
    }
    output.done(&document, |to| {
        let (kind, size) = (kind.name(), Unit::Bytes.about(bytes));
        writeln!(to, "{name}  version {}", spec.version)?;
        writeln!(to, "  content:      {kind}, {size}, files: {files}")?;
        writeln!(to, "  holders:      {holders}{offline}")?;

        let forward = format!("opus-node forward {name} 8080:80");
        let gateway = format!("opus-node gateway add {name} https://example.org");
        if spec.users().circle != Circle::Omitted {
            writeln!(to, "  audience:     {}", spec.users())?;
        }
        if spec.is_private() {
            writeln!(to, "  clients:      {forward}")?;
            writeln!(to, "  browsers:     {gateway} --login")?;
            writeln!(to, "  to admit:     opus-node app access {name} --add WHO")?;
        } else {
            writeln!(to, "  at any node:  {forward}")?;
            writeln!(to, "  public node:  {gateway}")?;
        }

        table.map_or(Ok(()), |table| show_table(to, table))?;
        show_allowed(to, spec)
    })
}

fn warn_of_shortfall(spec: &Spec, lines: &[ContentLine], holders: usize, copies: usize) {
    if holders < copies.max(1) {
        for line in lines {
            if let Some(problem) = &line.problem {
                warn(&format!("{} cannot host it: {problem}", line.node));
            }
        }
    }

    if holders >= copies {
        return;
    }
    warn(&if spec.state.is_some() {
        format!("{holders} of {copies} other hosts have this release; the rest fetch it later")
    } else if spec.requires(PermitRole::Serve) {
        format!("{holders} of {copies} copies exist; name willing nodes with --host")
    } else if holders == 0 {
        "no other node is willing and able to host it, so this node serves it and must stay \
         online; volunteers run: opus-node limit --hosting all"
            .to_owned()
    } else {
        format!("only {holders} of {copies} copies exist; no further node is willing and able")
    });
}
