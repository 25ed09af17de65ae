//! `app tune`: another knob for a running application, as a new version of its spec.

use std::path::PathBuf;

use clap::Args;
use opus_apps::{Kind, SpecError};
use opus_ipc::message::AppUpdate;

use super::{
    apps::{deployed, in_force, next},
    args::Global,
    connect::connect,
    exit::{Exit, Failure},
    output::Output,
};
use crate::identity::Identity;

/// The knobs that there are.
const KNOB: std::ops::RangeInclusive<f64> = 1.0..=16.0;

/// `app tune`
#[derive(Args, Clone, Debug)]
#[command(group(clap::ArgGroup::new("knob").required(true)))]
pub(super) struct TuneArgs {
    /// name or name.owner
    pub(super) app: String,
    /// Of a tree: no member hears later than so many times its direct delay, 1 to 16
    #[arg(long, value_name = "A", group = "knob", allow_negative_numbers = true)]
    pub(super) alpha: Option<f64>,
    /// Of a mesh: no pair is further apart than so many times its direct delay, 1 to 16
    #[arg(long, value_name = "K", group = "knob", allow_negative_numbers = true)]
    pub(super) k: Option<f64>,
    /// Leave the knob to the network
    #[arg(long, group = "knob")]
    pub(super) auto: bool,
    /// The owner's key
    #[arg(long, value_name = "FILE")]
    pub(super) key: PathBuf,
    /// Only say what would happen
    #[arg(long)]
    pub(super) dry_run: bool,
}

/// Signs the spec in force with another knob and the next version, and hands it over.
pub(super) async fn tune(
    global: &Global,
    args: &TuneArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let knob_milli = knob(args)?;
    let owner = Identity::load(&args.key)?;
    let client = connect(global).await?;
    let mut spec = in_force(&client, &args.app, &owner, &args.key).await?;
    fits(args, spec.kind)?;
    if spec.retired {
        let message = format!("application {} is retired by its owner", spec.name);
        return Err(Failure::new(Exit::Failed, message));
    }
    if spec.sla.knob_milli == knob_milli {
        let message = format!(
            "the knob of {} is {} already, by version {} of its spec",
            spec.name,
            said(knob_milli),
            spec.version
        );
        return Err(Failure::new(Exit::Failed, message).help("opus-node overlays"));
    }
    spec.sla.knob_milli = knob_milli;
    spec.check().map_err(|error: SpecError| {
        Failure::new(Exit::Failed, format!("the new spec is not lawful: {error}"))
    })?;
    let params = AppUpdate {
        signed: next(&client, spec, &owner)?,
        dry_run: args.dry_run.then_some(true),
    };
    deployed(&client.call(&params).await?, args.dry_run, output)
}

/// Thousandths; none for `--auto`. Errors: out of range, in words of the flag.
fn knob(args: &TuneArgs) -> Result<Option<u32>, Failure> {
    let (name, value) = match (args.alpha, args.k) {
        (Some(alpha), _) => ("--alpha", alpha),
        (None, Some(k)) => ("--k", k),
        (None, None) => return Ok(None),
    };
    if !KNOB.contains(&value) {
        let message = format!("{name} is {value}, but must be from 1 to 16");
        return Err(Failure::usage(message).help("opus-node app tune --help"));
    }
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "checked to lie from 1 to 16"
    )]
    let milli = (value * 1_000.0).round() as u32;
    Ok(Some(milli))
}

/// Trees have an alpha, meshes a k. Errors: the flag is the other kind's.
fn fits(args: &TuneArgs, kind: Kind) -> Result<(), Failure> {
    let mesh = match kind {
        Kind::Multicast | Kind::Unicast => false,
        Kind::MultiSender | Kind::Service => true,
    };
    let wrong = if mesh {
        args.alpha.map(|_| ("--alpha", "--k"))
    } else {
        args.k.map(|_| ("--k", "--alpha"))
    };
    match wrong {
        None => Ok(()),
        Some((given, meant)) => {
            let kind = kind.name();
            let message = format!("a {kind} application has no {given}: its knob is {meant}");
            Err(Failure::usage(message).help("opus-node app tune --help"))
        }
    }
}

fn said(knob_milli: Option<u32>) -> String {
    knob_milli.map_or_else(
        || "left to the network".to_owned(),
        |milli| (f64::from(milli) / 1e3).to_string(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(alpha: Option<f64>, k: Option<f64>) -> TuneArgs {
        TuneArgs {
            app: "ticker".to_owned(),
            alpha,
            k,
            auto: alpha.is_none() && k.is_none(),
            key: "owner.key".into(),
            dry_run: false,
        }
    }

    #[test]
    fn a_knob_is_whole_thousandths_and_auto_is_none() {
        assert_eq!(knob(&args(Some(1.1), None)), Ok(Some(1_100)));
        assert_eq!(knob(&args(None, Some(16.0))), Ok(Some(16_000)));
        assert_eq!(knob(&args(None, None)), Ok(None));
    }

    #[test]
    fn a_knob_out_of_range_is_refused_with_the_lawful_range() {
        for wrong in [0.999, 16.1, -2.0, f64::NAN, f64::INFINITY] {
            let failure = knob(&args(Some(wrong), None)).unwrap_err();
            assert_eq!(failure.exit, Exit::Usage);
            assert!(failure.message.contains("--alpha"), "{failure}");
            assert!(failure.message.contains("from 1 to 16"), "{failure}");
        }
    }

    #[test]
    fn the_flag_is_that_of_the_kind() {
        assert!(fits(&args(Some(2.0), None), Kind::Multicast).is_ok());
        assert!(fits(&args(None, Some(2.0)), Kind::MultiSender).is_ok());
        let failure = fits(&args(None, Some(2.0)), Kind::Multicast).unwrap_err();
        assert!(failure.message.contains("its knob is --alpha"), "{failure}");
        assert!(fits(&args(Some(2.0), None), Kind::MultiSender).is_err());
    }
}
