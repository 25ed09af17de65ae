//! The application of `bridge --in` and of `publish --to`, which these deploy if necessary.

use std::path::Path;

use opus_apps::{Audience, PermitRole, Spec};
use opus_ipc::client::Client;

use super::{
    audience::{AudienceArgs, Population},
    connect::{spec_in, spec_of, view_of},
    exit::{Exit, Failure},
    owner::{OwnedApp, Owner},
    versions::unreadable,
};

/// The options of a source.
pub(super) struct SourceOptions<'a> {
    pub(super) app: &'a str,
    pub(super) key: Option<&'a Path>,
    pub(super) audience: &'a AudienceArgs,
}

impl SourceOptions<'_> {
    /// Deploys `first` unless the application exists, and applies `--to`. Returns `None` for
    /// another owner's application, if the user has given its full name or it names this machine.
    pub(super) async fn deploy(
        &self,
        client: &Client,
        mut first: Spec,
    ) -> Result<Option<(Owner, OwnedApp)>, Failure> {
        let asked = self.audience.resolve(client).await?;
        if self.key.is_none()
            && !self.audience.separate
            && self.is_named(client).await?
            && Owner::find_default(client, self.app).await.is_none()
        {
            return Ok(None);
        }

        let owner = Owner::open(self.key)?.separate(self.audience.separate);
        match owner.app(self.app) {
            Err(failure) if failure.exit == Exit::Denied && self.key.is_none() => return Ok(None),
            checked => checked?,
        };
        if let Some(asked) = &asked {
            first.set_users(asked.clone());
        }

        let mut deployed = owner.deploy_unless_deployed(client, first).await?;
        if let Some(asked) = &asked {
            owner.restrict(client, &mut deployed, asked).await?;
        }
        Ok(Some((owner, deployed)))
    }

    async fn is_named(&self, client: &Client) -> Result<bool, Failure> {
        let Some(spec) = spec_of(client, self.app).await else {
            return Ok(false);
        };
        let (me, view) = (client.welcome().id, Population::read(client).await?.view);
        Ok(!spec.retired
            && spec.requires(PermitRole::Send)
            && spec.admits(me, PermitRole::Send, &view))
    }
}

/// Errors: the receivers of another owner's `app` are not the `asked` ones.
pub(super) async fn require_users(
    client: &Client,
    app: &str,
    asked: &Audience,
) -> Result<(), Failure> {
    let view = view_of(client, app).await?;
    let spec = spec_in(&view).map_err(unreadable)?;
    Population::read(client)
        .await?
        .require_same(&view.app, &spec, asked)
}
