//! `app tune`: changes the knob of a running application by deploying a new version of its spec.

use opus_apps::{AppKind, SpecError};
use opus_config::identity::Identity;
use opus_ipc::message::AppUpdate;

use super::{
    app_args::TuneArgs,
    args::Global,
    connect::connect,
    exit::{Exit, Failure},
    output::Output,
    versions::{current_spec, deployed, sign_next},
};

/// Valid range of the knob.
const KNOB: std::ops::RangeInclusive<f64> = 1.0..=16.0;

/// Signs and deploys the next version of the current spec, with the new knob.
pub(super) async fn tune(
    global: &Global,
    args: &TuneArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let knob_milli = knob(args)?;
    let key = super::owner::key_or_default(args.key.as_deref())?;
    let owner = Identity::load(&key)?;
    let client = connect(global).await?;
    let mut spec = current_spec(&client, &args.app, &owner, &key).await?;
    check_flag(args, spec.kind)?;
    if spec.retired {
        let message = format!("application {} is retired by its owner", spec.name);
        return Err(Failure::failed(message));
    }
    if spec.sla.knob_milli == knob_milli {
        let message = format!(
            "the knob of {} is already {} in version {} of its spec",
            spec.name,
            show_knob(knob_milli),
            spec.version
        );
        return Err(Failure::failed(message).help("opus-node overlays"));
    }
    spec.sla.knob_milli = knob_milli;
    spec.check()
        .map_err(|error: SpecError| Failure::failed(format!("the new spec is invalid: {error}")))?;
    let params = AppUpdate {
        signed: sign_next(&client, spec, &owner)?,
        dry_run: args.dry_run.then_some(true),
    };
    let reply = client.call(&params).await?;
    deployed(&client, &params.signed, &reply, args.dry_run, output).await
}

/// The knob in thousandths, or `None` for `--auto`. Errors: it is out of range.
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

/// Checks that the flag matches the kind: `--alpha` for trees, `--k` for meshes.
fn check_flag(args: &TuneArgs, kind: AppKind) -> Result<(), Failure> {
    let mesh = match kind {
        AppKind::Multicast | AppKind::Unicast => false,
        AppKind::MultiSender | AppKind::Service => true,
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

fn show_knob(knob_milli: Option<u32>) -> String {
    knob_milli.map_or_else(
        || "automatic".to_owned(),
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
            key: None,
            dry_run: false,
        }
    }

    #[test]
    fn converts_knob_to_thousandths() {
        assert_eq!(knob(&args(Some(1.1), None)), Ok(Some(1_100)));
        assert_eq!(knob(&args(None, Some(16.0))), Ok(Some(16_000)));
        assert_eq!(knob(&args(None, None)), Ok(None));
    }

    #[test]
    fn rejects_knob_out_of_range() {
        for wrong in [0.999, 16.1, -2.0, f64::NAN, f64::INFINITY] {
            let failure = knob(&args(Some(wrong), None)).unwrap_err();
            assert_eq!(failure.exit, Exit::Usage);
            assert!(failure.message.contains("--alpha"), "{failure}");
            assert!(failure.message.contains("from 1 to 16"), "{failure}");
        }
    }

    #[test]
    fn flag_must_match_the_application_kind() {
        assert!(check_flag(&args(Some(2.0), None), AppKind::Multicast).is_ok());
        assert!(check_flag(&args(None, Some(2.0)), AppKind::MultiSender).is_ok());
        let failure = check_flag(&args(None, Some(2.0)), AppKind::Multicast).unwrap_err();
        assert!(failure.message.contains("its knob is --alpha"), "{failure}");
        assert!(check_flag(&args(Some(2.0), None), AppKind::MultiSender).is_err());
    }
}
