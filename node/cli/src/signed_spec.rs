//! `app sign`, `app deploy` and `app update`: the way of a spec from its file into the network.

use std::{
    fs,
    path::{Path, PathBuf},
};

use opus_apps::{App, AppKind, AppRef, Audience, PermitRole, SignedApp, Spec, SpecError, SpecFile};
use opus_config::identity::Identity;
use opus_ipc::{
    client::Client,
    message::{AppDeploy, AppPermit, AppUpdate, Deployed, Quote},
};
use opus_text::file::{DOCUMENT_BYTES_MAX, read, read_document};
use serde_json::json;

use super::{
    app_args::SignedArgs,
    args::Global,
    audience::Population,
    components,
    connect::{connect, network, spec_of},
    executor::blocking,
    exit::{Exit, Failure},
    output::{Output, note},
    owner::{OwnedApp, Owner, check_name},
    state,
    versions::{deployed, try_to_catch_up},
};

/// Validates a spec and signs it for the network. Only names in its audiences need the node.
pub(super) fn sign(
    global: &Global,
    file: &Path,
    key: &Path,
    out: &Path,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let text = read_document(file).map_err(Failure::cannot("read", file))?;
    let refused = |error: SpecError| Failure::failed(format!("{}: {error}", file.display()));
    let mut written = SpecFile::parse(&text).map_err(refused)?;
    for audience in written.audiences_mut() {
        replace_names(global, audience).map_err(|mut failure| {
            failure.message = format!(
                "{}: {audience:?} in [access]: {}",
                file.display(),
                failure.message
            );
            failure
        })?;
    }

    let may_sign = !written.sets_signed();
    let mut spec = written.into_spec().map_err(refused)?;
    spec.add_default_delivery();
    if spec.version == 1 {
        spec.add_first_defaults(may_sign);
    }
    spec.check_component_access().map_err(refused)?;
    if spec.kind == AppKind::Service && spec.requires(PermitRole::Receive) && !spec.is_private() {
        let message = "access.receive does not restrict the clients of a service";
        return Err(Failure::failed(format!("{}: {message}", file.display()))
            .help("write connect in its place"));
    }

    let owner = Identity::load(key)?;
    let network = network(global)?;
    let signed = SignedApp::sign(&spec, &network, owner.secret()).map_err(refused)?;
    fs::write(out, signed.encode()).map_err(Failure::cannot("write", out))?;
    let app = AppRef::new(&spec.name, *signed.owner()).to_string();
    let version = spec.version;
    let document = json!({"app": app, "version": version, "network": network, "file": out});
    output.done(&document, |to| {
        let shown = out.display();
        writeln!(to, "{app}  version {version}  network {network}")?;
        writeln!(to, "  next: opus-node app deploy {shown}")
    })
}

/// Puts a signed file in force. `is_update` only selects the method.
pub(super) async fn deploy(
    global: &Global,
    args: &SignedArgs,
    is_update: bool,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let file = read_signed(&args.file)?;
    let client = connect(global).await?;
    let (mut signed, mut with_key) = (file.encode(), None);
    // The node explains what is wrong with any other.
    if let Ok(new) = file.verify(&client.welcome().network) {
        let (owner, app) = (find_owner(args, &new)?, new.app.to_string());
        try_to_catch_up(&client, &app).await;
        let present = spec_of(&client, &app).await;
        if present
            .as_ref()
            .is_some_and(|present| new.spec.repeats(present))
        {
            components::upload_program(&client, args, &signed).await?;
            let role = new.spec.sending_role();
            let why = format!(
                "it is unchanged, so any member may {role}; `opus-node app access` changes that"
            );
            return report_repeated(&new, &why, output);
        }

        let spec = complete(&client, args, &new, present.clone(), owner.is_some()).await?;
        if let Some(present) = present.filter(|old| spec != *old && spec.is_same_but_for_stall(old))
        {
            components::upload_program(&client, args, &signed).await?;
            if !args.dry_run
                && let Some(owner) = owner
            {
                store_permit(&client, &owner, &OwnedApp { app, spec: present }).await?;
            }
            return report_repeated(
                &new,
                "it is unchanged; a higher version gets stall_ms",
                output,
            );
        }
        if let Some(owner) = &owner
            && spec != new.spec
        {
            signed = owner.sign_spec(&client, &spec)?;
        }
        with_key = owner.map(|owner| (owner, OwnedApp { app, spec }));
    }

    components::upload_program(&client, args, &signed).await?;
    let dry_run = args.dry_run.then_some(true);
    let reply = if is_update {
        client
            .call(&AppUpdate {
                signed: signed.clone(),
                dry_run,
            })
            .await?
    } else {
        client
            .call(&AppDeploy {
                signed: signed.clone(),
                dry_run,
            })
            .await?
    };
    if !args.dry_run
        && let Some((owner, app)) = with_key
    {
        store_permit(&client, &owner, &app).await?;
    }
    deployed(&client, &signed, &reply, args.dry_run, output).await
}

/// An existing spec keeps its meaning, even though its file now gets other defaults.
fn report_repeated(new: &App, why: &str, output: &mut Output) -> Result<Exit, Failure> {
    let (app, version) = (&new.app, new.spec.version);
    let quote = Quote {
        admitted: true,
        slots: 0.0,
        price: 0.0,
        served: 1.0,
        why: Some(why.to_owned()),
    };
    let reply = Deployed {
        app: app.to_string(),
        version,
        quote,
    };
    output.done(&reply, |to| {
        writeln!(to, "{app}  version {version} is in force\n  {why}")
    })
}

/// Replaces the names of machines by their ids, and checks those of groups.
fn replace_names(global: &Global, text: &mut String) -> Result<(), Failure> {
    // The parser takes each name for a group.
    if text
        .parse::<Audience>()
        .is_ok_and(|audience| audience.groups.is_empty())
    {
        return Ok(());
    }

    let audience = blocking(async {
        let client = connect(global).await.map_err(|failure| {
            failure
                .help("start the node, which knows the machines and groups; or write owner or any")
        })?;
        Population::read(&client)
            .await?
            .grantees(&client, text)
            .await
    })?;
    *text = audience.to_string();
    Ok(())
}

/// Looks for the owner's key at `--key`, or else at the default place and beside the signed file.
fn find_owner(args: &SignedArgs, app: &App) -> Result<Option<Owner>, Failure> {
    let name = app.app.to_string();
    if let Some(key) = &args.key {
        return Owner::of_app(key, &name).map(Some);
    }

    let file = std::path::absolute(&args.file).unwrap_or_default();
    let beside = file.parent().and_then(|dir| fs::read_dir(dir).ok());
    let beside = beside
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let is_key =
        |path: &PathBuf| path.extension().is_some_and(|end| end == "key") && path.is_file();
    let mut beside = beside.filter(is_key);
    Ok(Owner::default_of(&name).or_else(|| beside.find_map(|key| Owner::of_app(&key, &name).ok())))
}

/// Returns the spec with the values for the keys that it omits.
///
/// Errors: its name is taken, or it would admit more nodes and cannot be signed again.
async fn complete(
    client: &Client,
    args: &SignedArgs,
    new: &App,
    present: Option<Spec>,
    has_key: bool,
) -> Result<Spec, Failure> {
    let name = new.app.to_string();
    if !args.separate && present.as_ref().is_none_or(|present| present.retired) {
        check_name(client, &new.app).await?;
    }

    let mut spec = new.spec.clone();
    match &present {
        // The node refuses an old version.
        Some(present) if present.version > spec.version => {}
        Some(present) => {
            spec.carry_over(present);
            state::warn_of_update(present, if has_key { &spec } else { &new.spec });
        }
        // `app sign` has completed version 1.
        None if spec.version > 1 => spec.add_first_defaults(true),
        None => {}
    }

    let lines = new.spec.lines_for(&spec);
    if lines.is_empty() || spec.retired {
        return Ok(spec);
    } else if has_key {
        note(&format!("the file omits this, which applies too:\n{lines}"));
        return Ok(spec);
    }
    let message = format!(
        "this version would open {name} or change its frames, because it omits these lines; \
         nothing has changed\n{lines}"
    );
    Err(Failure::failed(message).help("add them to the spec and sign it again, or pass --key FILE"))
}

/// Lets the programs at this node take the roles that are the owner's.
async fn store_permit(client: &Client, owner: &Owner, app: &OwnedApp) -> Result<(), Failure> {
    let sending = app.spec.sending_role();
    let role = if app.spec.retired || app.spec.revoked.contains(&client.welcome().id) {
        return Ok(());
    } else if app.spec.requires(sending) {
        sending
    } else if app.spec.requires(PermitRole::Receive) {
        PermitRole::Receive
    } else {
        return Ok(());
    };

    let params = AppPermit {
        app: app.app.clone(),
        permit: owner.permit(client, app, role),
    };
    client.call(&params).await?;
    Ok(())
}

fn read_signed(file: &Path) -> Result<SignedApp, Failure> {
    let bytes = read(file, DOCUMENT_BYTES_MAX).map_err(Failure::cannot("read", file))?;
    SignedApp::decode(&bytes).map_err(|error| {
        let message = format!("{} is not a signed spec: {error}", file.display());
        Failure::failed(message).help("opus-node app sign SPEC --key owner.key --out FILE")
    })
}
