//! `app.logs`: the output of an application's components on this node.

use serde::{Deserialize, Serialize};

use super::Lossy;

/// `app.logs`: streams recent lines, then new ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppLogs {
    /// `name` or `name.owner`.
    pub app: String,
    /// If `false`, the stream ends after the existing lines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follow: Option<bool>,
}

/// One line of a component's standard output or error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLine {
    /// libp2p peer id of the node where it ran.
    pub at: String,
    /// Age of the line, ms.
    pub age_ms: u64,
    /// The text, without its line feed.
    pub line: String,
}

/// Item of `app.logs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "LogMap", into = "LogMap")]
pub enum LogItem {
    /// A line.
    Line(LogLine),
    /// Number of dropped lines.
    Lost(u64),
}

impl Lossy for LogItem {
    fn lost(n: u64) -> Self {
        Self::Lost(n)
    }
}

crate::body::bodies!(AppLogs, LogItem);

/// The two shapes of a [`LogItem`] in one map.
#[derive(Clone, Default, Serialize, Deserialize)]
struct LogMap {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    at: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    age_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    line: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lost: Option<u64>,
}

impl From<LogItem> for LogMap {
    fn from(item: LogItem) -> Self {
        match item {
            LogItem::Line(LogLine { at, age_ms, line }) => Self {
                at: Some(at),
                age_ms: Some(age_ms),
                line: Some(line),
                lost: None,
            },
            LogItem::Lost(n) => Self {
                lost: Some(n),
                ..Self::default()
            },
        }
    }
}

impl TryFrom<LogMap> for LogItem {
    type Error = &'static str;

    fn try_from(map: LogMap) -> Result<Self, Self::Error> {
        match map {
            LogMap { lost: Some(n), .. } => Ok(Self::Lost(n)),
            LogMap {
                at: Some(at),
                age_ms: Some(age_ms),
                line: Some(line),
                ..
            } => Ok(Self::Line(LogLine { at, age_ms, line })),
            _ => Err("a line has at, age_ms and line"),
        }
    }
}
