//! Formats the results of the membership benchmarks as JSON and text.

use std::fmt::Write as _;

use serde::Serialize;

use crate::figures::{Mean, Members};

/// The results of one protocol.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// Its name.
    pub side: &'static str,
    /// Its guarantees and settings.
    pub promise: &'static str,
    /// W1; null if not run.
    pub mean: Option<Mean>,
    /// W2; null if not run.
    pub members: Option<Members>,
    /// W1 with every number at every node; null if not run, or not offered.
    pub exact: Option<Mean>,
}

/// All sides with one number of nodes.
#[derive(Clone, Debug, Serialize)]
pub struct Table {
    /// Nodes.
    pub nodes: usize,
    /// One row per protocol. Ratios are relative to the first.
    pub rows: Vec<Row>,
}

/// The JSON result. Its keys are stable.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Version of these keys.
    pub schema: u32,
    /// The seed.
    pub seed: u64,
    /// Fraction of datagrams lost.
    pub loss: f64,
    /// Virtual seconds over which bytes were measured.
    pub steady_s: u64,
    /// By number of nodes.
    pub tables: Vec<Table>,
}

/// Notes on how to interpret the comparison.
const FAIRNESS: &str = "\
Delays are 20 to 80 ms one way, and names have 32 bytes. A packet costs its body plus 28 bytes per
started 1,200. A dial costs 2,500 bytes at each end, and only dicast dials. Datagram loss is
independent of size. foca and chitchat give every node the full member list. dicast gives a node
the list of its region, plus the count and mean of all nodes. \"Lists right\" therefore covers all
nodes for foca and chitchat, and one region for dicast. A node \"knew\" once its lists held no dead
node and, for dicast, its member count was exact. In W1, foca and chitchat publish a value once it
has changed by half the tolerance, and dicast uses its own filters. foca sends no earlier values
to new nodes, so it also republishes every 30 s. It is given the member list once all nodes have
started. \"Exact everywhere\" is W1 with every change sent to every node.
";

impl Report {
    /// Returns the notes to print below the tables.
    pub fn notes(&self) -> String {
        let mut text = FAIRNESS.to_owned();
        for row in self.tables.first().into_iter().flat_map(|it| &it.rows) {
            line(&mut text, format_args!("{}: {}.", row.side, row.promise));
        }
        text
    }
}

impl Table {
    /// Formats the tables as text.
    pub fn to_text(&self) -> String {
        let mut text = String::new();
        self.means(&mut text);
        self.members(&mut text);
        self.exact(&mut text);
        text
    }

    fn means(&self, text: &mut String) {
        if self.rows.iter().all(|row| row.mean.is_none()) {
            return;
        }
        let nodes = self.nodes;
        line(text, format_args!("W1, track the mean: {nodes} nodes"));
        let head = "bytes/node/s   ratio   worst  within 1 %  error p99  drifting  error p99  \
                    lists right";
        line(text, format_args!("{:<12}{head}", "side"));
        let ours = self.rows.iter().find_map(|row| row.mean.as_ref());
        let ours = ours.map_or(0.0, |mean| mean.bytes.mean);
        for row in &self.rows {
            let Some(mean) = &row.mean else { continue };
            line(
                text,
                format_args!(
                    "{:<12}{:>12.0}{:>8.2}{:>8.0}{:>12}{:>11}{:>10}{:>11}{:>13}",
                    row.side,
                    mean.bytes.mean,
                    mean.bytes.mean / ours,
                    mean.bytes.worst,
                    percent(mean.walk.within),
                    tolerances(mean.walk.error_p99),
                    percent(mean.drift.within),
                    tolerances(mean.drift.error_p99),
                    percent(mean.lists),
                ),
            );
        }
        text.push('\n');
    }

    /// Formats the cost of holding every value at every node.
    fn exact(&self, text: &mut String) {
        if self.rows.iter().all(|row| row.exact.is_none()) {
            return;
        }
        let nodes = self.nodes;
        line(text, format_args!("Exact everywhere: {nodes} nodes"));
        for row in &self.rows {
            let Some(exact) = &row.exact else {
                line(
                    text,
                    format_args!("{:<12}not offered, or not run", row.side),
                );
                continue;
            };
            line(
                text,
                format_args!(
                    "{:<12}{:>12.0} bytes/node/s; 99 % of the numbers held were replaced at most \
                     {} ago",
                    row.side,
                    exact.bytes.mean,
                    exact.lag_s_p99.map_or_else(|| "-".to_owned(), seconds),
                ),
            );
        }
        text.push('\n');
    }

    fn members(&self, text: &mut String) {
        if self.rows.iter().all(|row| row.members.is_none()) {
            return;
        }
        let nodes = self.nodes;
        line(text, format_args!("W2, membership only: {nodes} nodes"));
        let head = "bytes/node/s   ratio   worst  lists right  taken for dead  suspected  \
                    99 % knew after  all knew after";
        line(text, format_args!("{:<12}{head}", "side"));
        let ours = self.rows.iter().find_map(|row| row.members.as_ref());
        let ours = ours.map_or(0.0, |members| members.bytes.mean);
        let never = || "not in the run".to_owned();
        for row in &self.rows {
            let Some(members) = &row.members else {
                continue;
            };
            let suspected = members.suspected.map(|nodes| nodes.to_string());
            line(
                text,
                format_args!(
                    "{:<12}{:>12.0}{:>8.2}{:>8.0}{:>13}{:>16}{:>11}{:>17}{:>16}",
                    row.side,
                    members.bytes.mean,
                    members.bytes.mean / ours,
                    members.bytes.worst,
                    percent(members.lists),
                    members.wronged,
                    suspected.unwrap_or_else(|| "-".to_owned()),
                    members.known_99_s.map_or_else(never, seconds),
                    members.known_all_s.map_or_else(never, seconds),
                ),
            );
        }
        text.push('\n');
    }
}

pub(crate) fn line(text: &mut String, words: std::fmt::Arguments<'_>) {
    writeln!(text, "{words}").expect("writing into a string cannot fail");
}

fn percent(share: f64) -> String {
    format!("{:.1} %", share * 100.0)
}

fn tolerances(error: Option<f64>) -> String {
    error.map_or_else(|| "-".to_owned(), |error| format!("{error:.2}"))
}

fn seconds(seconds: u64) -> String {
    format!("{seconds} s")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figures::{Accuracy, Bytes};

    fn row(side: &'static str, bytes: f64) -> Row {
        let bytes = Bytes {
            mean: bytes,
            worst: bytes,
        };
        let accuracy = Accuracy::default();
        Row {
            side,
            promise: "much",
            mean: Some(Mean {
                bytes,
                walk: accuracy,
                drift: accuracy,
                lists: 1.0,
                lag_s_p99: Some(4),
            }),
            members: Some(Members {
                bytes,
                lists: 1.0,
                wronged: 3,
                suspected: None,
                known_99_s: Some(9),
                known_all_s: None,
            }),
            exact: None,
        }
    }

    #[test]
    fn tables_show_ratios_and_unsupported_workloads() {
        let mut rows = vec![row("ours", 100.0), row("theirs", 250.0)];
        rows[1].exact = rows[1].mean.clone();
        let table = Table { nodes: 30, rows };
        let text = table.to_text();
        assert_eq!(text.matches("2.50").count(), 2, "{text}");
        assert!(text.contains("not offered"), "{text}");
        assert!(text.contains("at most 4 s ago"), "{text}");
        assert!(text.contains("not in the run"), "{text}");
        assert!(text.lines().all(|line| line.len() <= 180), "{text}");
    }
}
