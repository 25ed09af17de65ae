//! `usage`: the slots that applications used and paid for, and their traffic by month.

use std::io::{self, Write};

use clap::{Args, ValueEnum};
use opus_config::units;
use opus_ipc::message::{NodeTraffic, NodeUsage, TrafficLine, UsageBy, UsageLine};

use super::{
    args::Global,
    connect::connect,
    exit::{Exit, Failure},
    output::{Output, table},
    overlays::short,
};

/// Options of `usage`.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct UsageArgs {
    /// Show only this application, as name or name.owner
    app: Option<String>,
    /// Break the usage down further
    #[arg(long, value_name = "WHAT")]
    by: Option<Grouping>,
    /// Start at this epoch, or at the oldest one that is still recorded
    #[arg(long, value_name = "EPOCH")]
    since: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Grouping {
    /// By epoch of ten seconds
    Epoch,
    /// By region of the users
    Region,
    /// Bytes sent for each application, by calendar month
    Month,
}

/// Prints one line for each application, or for each of its epochs, regions or months.
pub(super) async fn usage(
    global: &Global,
    args: &UsageArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    // The node lists an application without a spec as `#ID`, but filters only by name.
    let id = args.app.as_ref().filter(|app| app.starts_with('#'));
    let app = args.app.clone().filter(|_| id.is_none());
    let by = match args.by {
        None => None,
        Some(Grouping::Epoch) => Some(UsageBy::Epoch),
        Some(Grouping::Region) => Some(UsageBy::Region),
        Some(Grouping::Month) if args.since.is_some() => {
            return Err(Failure::usage("--since cannot be used with --by month"));
        }
        Some(Grouping::Month) => {
            let mut lines = client.call(&NodeTraffic { app }).await?;
            lines.retain(|line| id.is_none_or(|id| line.app == *id));
            return output.done(&lines, |to| show_months(to, &lines));
        }
    };
    let since = args.since;
    let mut lines = client.call(&NodeUsage { app, by, since }).await?;
    lines.retain(|line| id.is_none_or(|id| line.app == *id));
    output.done(&lines, |to| show(to, by, &lines))
}

fn show_months(to: &mut dyn Write, lines: &[TrafficLine]) -> io::Result<()> {
    if lines.is_empty() {
        return writeln!(to, "this node has sent no payload for any application");
    }
    let head = ["MONTH", "APP", "WHY", "OWN", "CARRIED", "TO"];
    let rows = lines.iter().map(|line| {
        let app = if line.app.is_empty() { "-" } else { &line.app };
        vec![
            line.month.clone(),
            short(app),
            line.why.clone(),
            units::about(line.own),
            units::about(line.carried),
            line.to.to_string(),
        ]
    });
    table(to, &head, rows)
}

fn show(to: &mut dyn Write, by: Option<UsageBy>, lines: &[UsageLine]) -> io::Result<()> {
    if lines.is_empty() {
        return writeln!(to, "no application has used a slot of this node");
    }
    let head = ["APP", "SLOT S", "CREDITS", "REFUNDED", "IN TIME", "BYTES"];
    let Some(by) = by else {
        return table(to, &head, lines.iter().map(row));
    };
    let first = match by {
        UsageBy::Epoch => "EPOCH",
        UsageBy::Region => "REGION",
    };
    let rows = lines.iter().map(|line| {
        let part = match by {
            UsageBy::Epoch => line.epoch.map(|epoch| epoch.to_string()),
            UsageBy::Region => line.region.clone(),
        };
        [vec![part.unwrap_or_else(|| "-".to_owned())], row(line)].concat()
    });
    table(to, &[&[first], &head[..]].concat(), rows)
}

fn row(line: &UsageLine) -> Vec<String> {
    let share = if line.served == 0 {
        "-".to_owned()
    } else {
        format!("{:.1} %", 100.0 * line.in_time as f64 / line.served as f64)
    };
    vec![
        short(&line.app),
        format!("{:.1}", line.slot_s),
        format!("{:.6}", line.credits),
        format!("{:.6}", line.refunded),
        share,
        line.bytes.to_string(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::rendered;

    fn shown(by: Option<UsageBy>, lines: &[UsageLine]) -> String {
        rendered(|to| show(to, by, lines))
    }

    #[test]
    fn grouping_adds_a_first_column() {
        let line = UsageLine {
            app: "web.owner".to_owned(),
            epoch: Some(7),
            region: None,
            slot_s: 20.0,
            bytes: 64,
            credits: 4.5,
            refunded: 0.0,
            served: 1_000,
            in_time: 999,
        };
        let text = shown(None, std::slice::from_ref(&line));
        assert_eq!(
            text,
            "APP        SLOT S  CREDITS   REFUNDED  IN TIME  BYTES\n\
             web.owner  20.0    4.500000  0.000000  99.9 %   64\n"
        );
        let text = shown(Some(UsageBy::Epoch), std::slice::from_ref(&line));
        assert!(text.starts_with("EPOCH  APP ") && text.contains("\n7      web.owner "));
        assert!(shown(Some(UsageBy::Region), &[line]).contains("\n-       web.owner "));
        assert!(shown(None, &[]).starts_with("no application"));
    }
}
