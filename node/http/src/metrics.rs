//! Writes metrics as `OpenMetrics` text, from which [`Format::convert`] derives the classic format.

use std::fmt::{self, Display, Write as _};

/// A text format for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Prometheus' text format 0.0.4, which all tools read.
    Classic,
    /// `OpenMetrics` 1.0.0.
    OpenMetrics,
}

impl Format {
    /// The format that an `Accept` header prefers. `OpenMetrics` must be requested by name.
    pub fn accepted(accept: &str) -> Self {
        let quality = |wanted: &str| {
            let offers = accept.split(',').filter_map(|offer| {
                let mut parts = offer.split(';').map(str::trim);
                parts.next().filter(|it| it.eq_ignore_ascii_case(wanted))?;
                let quality = parts.find_map(|part| part.strip_prefix("q="));
                quality.map_or(Some(1.0), |quality| quality.parse().ok())
            });
            offers.fold(0.0, f32::max)
        };
        let open = quality("application/openmetrics-text");
        if open > 0.0 && open >= quality("text/plain") {
            Self::OpenMetrics
        } else {
            Self::Classic
        }
    }

    /// The value of `Content-Type`.
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::Classic => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }

    /// Converts `OpenMetrics` text to this format. Each `TYPE` line must precede its `HELP` line.
    ///
    /// The classic format has no units, and declares a counter with its suffix `_total`. It reads
    /// `# EOF` as a comment.
    pub fn convert(self, text: String) -> String {
        if self == Self::OpenMetrics {
            return text;
        }
        let mut classic = String::with_capacity(text.len());
        let mut counter = None;
        for line in text.lines() {
            let words: Vec<&str> = line.splitn(4, ' ').collect();
            if let ["#", "TYPE", name, kind] = words[..] {
                counter = (kind == "counter").then_some(name);
            }
            match words[..] {
                ["#", "UNIT", ..] => {}
                ["#", word, name, rest] if counter == Some(name) => {
                    put(&mut classic, format_args!("# {word} {name}_total {rest}"));
                }
                _ => put(&mut classic, format_args!("{line}")),
            }
        }
        classic
    }
}

/// `OpenMetrics` text in the making.
#[derive(Debug, Default)]
pub struct Exposition {
    text: String,
    /// Sample name of the current family.
    name: String,
}

impl Exposition {
    /// Begins a family of gauges.
    pub fn gauge(&mut self, name: &str, help: &str) -> &mut Self {
        self.family(name, "gauge", help)
    }

    /// Begins a family of counters. `name` lacks the suffix `_total`.
    pub fn counter(&mut self, name: &str, help: &str) -> &mut Self {
        self.family(name, "counter", help).name.push_str("_total");
        self
    }

    /// Begins a family of histograms, whose samples are their buckets.
    pub fn histogram(&mut self, name: &str, help: &str) -> &mut Self {
        self.family(name, "histogram", help)
            .name
            .push_str("_bucket");
        self
    }

    /// The complete text.
    pub fn finish(self) -> String {
        self.text + "# EOF\n"
    }

    fn family(&mut self, name: &str, kind: &str, help: &str) -> &mut Self {
        put(&mut self.text, format_args!("# TYPE {name} {kind}"));
        if name.ends_with("_seconds") {
            put(&mut self.text, format_args!("# UNIT {name} seconds"));
        }
        put(&mut self.text, format_args!("# HELP {name} {help}"));

        name.clone_into(&mut self.name);
        self
    }

    /// Adds a value to the current family.
    pub fn sample(&mut self, labels: &[(&str, &str)], value: impl Display) -> &mut Self {
        let pair = |&(name, value): &(&str, &str)| format!("{name}=\"{}\"", escaped(value));
        let mut labels = labels.iter().map(pair).collect::<Vec<_>>().join(",");
        if !labels.is_empty() {
            labels = format!("{{{labels}}}");
        }
        put(
            &mut self.text,
            format_args!("{}{labels} {value}", self.name),
        );
        self
    }
}

/// A label value with the three escapes that both formats define.
fn escaped(value: &str) -> String {
    let value = value.replace('\\', r"\\");
    value.replace('"', "\\\"").replace('\n', r"\n")
}

fn put(text: &mut String, line: fmt::Arguments<'_>) {
    writeln!(text, "{line}").expect("writing to memory cannot fail");
}
