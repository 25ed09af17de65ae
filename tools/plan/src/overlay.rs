//! `opus-plan overlay`: runs the central algorithms of `opus-model` on delays from a file.
//!
//! Above 2,000 nodes, the lower bound of a LAST is the minimum spanning tree, which ignores alpha.
//!
//! Source: Opus 3.1; the options and the JSON are described in docs/internals/overlay.md.

mod figures;
mod input;
pub(crate) mod knob;
mod table;

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use opus_model::Stretch;

pub(crate) use self::input::InputError;
use self::{figures::OverlayJson, input::Delays};
use crate::output;

/// Options of `overlay`.
#[derive(Args, Debug)]
pub(crate) struct OverlayArgs {
    /// The nodes and their delays
    #[command(flatten)]
    delays: Delays,
    /// Kind of overlay
    #[arg(long, value_enum)]
    kind: OverlayKind,
    /// For a LAST, the maximum stretch from the root: 1 to inf
    #[arg(
        long,
        value_parser = stretch,
        allow_negative_numbers = true,
        required_if_eq("kind", "last"),
        conflicts_with = "k"
    )]
    alpha: Option<Stretch>,
    /// For a spanner, the maximum stretch between any pair: 1 to inf
    #[arg(
        long,
        value_parser = stretch,
        allow_negative_numbers = true,
        required_if_eq("kind", "spanner")
    )]
    k: Option<Stretch>,
    /// Write the result as JSON to a file, or to standard output with `-`
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The kind of overlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OverlayKind {
    /// A light approximate shortest-path tree, for one sender
    Last,
    /// A graph with bounded stretch between all pairs, for many senders
    Spanner,
}

fn stretch(text: &str) -> Result<Stretch, String> {
    let factor: f64 = text
        .parse()
        .map_err(|_| "not a number; expected 1 or more, or inf".to_owned())?;
    Stretch::new(factor).map_err(|error| error.to_string())
}

/// Reads the input and computes the overlay.
pub(crate) fn answer(args: &OverlayArgs) -> Result<OverlayJson, InputError> {
    let knob = match args.kind {
        OverlayKind::Last => args.alpha,
        OverlayKind::Spanner => args.k,
    };
    let knob = knob.ok_or(InputError::OtherKnob)?;
    let nodes = input::read(&args.delays)?;
    Ok(match args.kind {
        OverlayKind::Last => OverlayJson::Last(figures::last(&nodes, nodes.root, knob)),
        OverlayKind::Spanner => OverlayJson::Spanner(figures::spanner(&nodes, knob)),
    })
}

/// Writes the result to the requested outputs.
pub(crate) fn write(args: &OverlayArgs, answer: &OverlayJson) -> anyhow::Result<()> {
    output::write(args.json.as_deref(), answer, || table::text(answer))
}
