//! Compares a deployment with the releases in force, as far as this node stores them.

use opus_apps::{AppRef, Content, Release, Spec, overlay_of};
use opus_config::{keys, state::CONTENT_DIR};
use opus_content::{Package, PackageError, PieceDir};
use opus_fetch::{Digest, manifest::Manifest};
use opus_ipc::{client::Client, message::NodeConfig};

use super::options::{GivenOptions, record_after_rollback, record_of};
use crate::{exit::Failure, output::note};

/// The content of a service before a deployment.
pub(super) struct LiveContent {
    /// `None` for a new or a retired service.
    content: Option<Box<Content>>,
    /// The node's pieces of the service, which this user may be unable to read.
    dir: PieceDir,
}

impl LiveContent {
    pub(super) async fn find(client: &Client, name: &AppRef, known: Option<&Spec>) -> Self {
        let data_dir = client.call(&NodeConfig {}).await.ok();
        let data_dir = data_dir.and_then(|settings| settings.path(keys::DATA_DIR.name));
        let owner = name.owner.expect("the owner's key completes the name");
        let overlay = overlay_of(&name.name, &owner);

        let live = known.filter(|spec| !spec.retired);
        Self {
            content: live.and_then(|spec| spec.content.clone()),
            dir: PieceDir::of_app(&data_dir.unwrap_or_default().join(CONTENT_DIR), overlay.0),
        }
    }

    /// Gives `package` the options that stay. Also returns the record of all its options.
    ///
    /// Errors: an option cannot stay, or the package changes an immutable file.
    pub(super) fn update(
        &self,
        package: Package,
        given: &GivenOptions<'_>,
    ) -> Result<(Package, Vec<String>), Failure> {
        let refused = |error: PackageError| Failure::failed(error.to_string()).unchanged();
        let kind = package.release.kind;
        let asked = record_of(&given.alone());
        let Some(content) = self
            .content
            .as_ref()
            .filter(|live| live.current.kind == kind)
        else {
            return Ok((package, asked));
        };

        let manifest = self.manifest(content.current);
        let index = manifest.as_ref().map(|manifest| &manifest.index);
        let options = given.after(kind, &content.options, index)?;
        let record = record_of(&options);
        let package = package.with_options(options).map_err(refused)?;

        if let Some(manifest) = &manifest {
            let headers = self.dir.header_rules(manifest).unwrap_or_default();
            package
                .check_immutable(manifest, &headers)
                .map_err(refused)?;
        }

        let kept = record.iter().filter(|option| !asked.contains(option));
        let kept: Vec<_> = kept.map(String::as_str).collect();
        if !kept.is_empty() {
            note(&format!("as before: {}", kept.join(", ")));
        }
        Ok((package, record))
    }

    /// Returns the record of the previous release's options. Errors: it has secret files.
    pub(super) fn rollback(&self) -> Result<Vec<String>, Failure> {
        let content = self.content.as_ref();
        let Some((content, previous)) = content.and_then(|live| Some((live, live.previous?)))
        else {
            return Ok(Vec::new());
        };

        let Some(manifest) = self.manifest(previous) else {
            return Ok(content.options.clone());
        };

        let secrets = self.dir.secret_files(&manifest);
        if !secrets.is_empty() {
            let failure = Failure::failed(format!("the previous content would publish {secrets}"));
            return Err(failure.unchanged().help("deploy its other files again"));
        }
        Ok(record_after_rollback(&content.options, &manifest.index))
    }

    /// Each piece is checked against the signed digest, so the directory needs no trust.
    fn manifest(&self, release: Release) -> Option<Manifest> {
        self.dir.manifest(&Digest(release.manifest)).ok()
    }
}
