//! `node.usage`: the slot usage and the charges of each application on this node.

use std::collections::BTreeMap;

use opus_apps::{AppRef, overlay_of};
use opus_core::OverlayId;
use opus_ipc::message::{Code, Fault, NodeUsage, UsageBy, UsageLine};
use opus_runtime::{
    Core,
    ledger::{By, Filter, UsageRow},
};

use super::{
    ctx::ServiceCtx,
    faults::{parse_app, refused},
};

pub(super) async fn usage(ctx: &ServiceCtx, params: NodeUsage) -> Result<Vec<UsageLine>, Fault> {
    let Some(ledger) = &ctx.process.ledger else {
        let msg = "this node runs inside another program, and keeps no ledger";
        return Err(Fault::new(Code::Unsupported, msg));
    };
    let app = params.app.as_deref().map(parse_app).transpose()?;
    let read = move |core: &mut Core| {
        let app = app.map(|app| overlay(core, &app)).transpose()?;
        let name = |row: opus_site::AppRow<'_>| (row.app.overlay, row.app.app.to_string());
        Ok::<_, Fault>((app, core.site().apps().map(name).collect()))
    };
    let (app, names): (_, BTreeMap<_, _>) = ctx.handle.ask(read).await??;
    let filter = Filter {
        app,
        since: params.since,
        by: match params.by {
            None => By::App,
            Some(UsageBy::Region) => By::Region,
            Some(UsageBy::Epoch) => By::Epoch,
        },
    };
    let rows = ledger.usage(filter).await;
    let rows = rows.map_err(|busy| Fault::new(Code::Unavailable, busy.to_string()))?;
    let mut lines: Vec<_> = rows.iter().map(|row| line(row, &names)).collect();
    lines.sort_by(|a, b| (a.epoch, &a.app, &a.region).cmp(&(b.epoch, &b.app, &b.region)));
    Ok(lines)
}

/// The overlay of an application. If the owner is given, the spec is not needed.
fn overlay(core: &Core, app: &AppRef) -> Result<OverlayId, Fault> {
    match app.owner {
        Some(owner) => Ok(overlay_of(&app.name, &owner)),
        None => core.site().overlay_of(app).map_err(refused),
    }
}

fn line(row: &UsageRow, names: &BTreeMap<OverlayId, String>) -> UsageLine {
    let sums = &row.sums;
    let credits = |millionths: u64| millionths as f64 / 1e6;
    let app = match row.app {
        Some(app) => names.get(&app).cloned().unwrap_or(format!("#{app:?}")),
        None => "*".to_owned(),
    };
    UsageLine {
        app,
        epoch: row.epoch,
        region: row.region.map(|region| format!("{region:?}")),
        slot_s: sums.slot_ms as f64 / 1e3,
        bytes: sums.bytes,
        credits: credits(sums.paid()),
        refunded: credits(sums.refunded),
        served: sums.served,
        in_time: sums.in_time,
    }
}

#[cfg(test)]
mod tests {
    use opus_market::{Cell, Region, ledger::Totals};

    use super::*;

    #[test]
    fn line_converts_units_and_names_known_apps() {
        let row = |app| UsageRow {
            app,
            region: Some(Region {
                cell: Cell(0xab),
                part: 0,
            }),
            epoch: None,
            sums: Totals {
                charged: 4_500_000,
                refunded: 250_000,
                slot_ms: 20_500,
                ..Totals::default()
            },
        };
        let names = BTreeMap::from([(OverlayId(1), "web.owner".to_owned())]);
        let apps = [Some(OverlayId(1)), Some(OverlayId(2)), None].map(|app| {
            let line = line(&row(app), &names);
            assert_eq!(
                (line.credits, line.refunded, line.slot_s),
                (4.25, 0.25, 20.5)
            );
            assert_eq!(line.region.as_deref(), Some("ab.0"));
            line.app
        });
        assert_eq!(apps, ["web.owner", "#0000000000000002", "*"]);
    }
}
