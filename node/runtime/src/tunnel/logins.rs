//! Stores and spreads the [`LoginBook`], and decides whose records an entry believes.
//!
//! In a closed network, the records are statements of the roster. An open network has none, so a
//! node keeps its own records in a file, and its logins hold at no other gateway.

use std::{collections::BTreeSet, io, sync::atomic::Ordering::Relaxed, time::Duration};

use opus_apps::{AppRef, Permit, PermitRole};
use opus_config::{GateUrl, wall_clock::since_1970};
use opus_core::{NodeId, OverlayId};
use opus_member::{
    BelievedDoor, DoorId, LinkError, LoginBook, LoginLink, LoginToken, RosterGossip, TokenHash,
    VisitorError,
};
use opus_transport::task::lock;
use tokio::time::{Instant, sleep};

use super::Tunnels;
use crate::{Core, Stopped, permits::PermitScope};

/// Links begin with this, after the path of their entry.
pub const LOGIN_PATH: &str = "/.opus/login/";

/// How long a browser waits for the gateway that has made its link.
const GRANT_WAIT: Duration = Duration::from_secs(8);
/// How long a change waits for the connected members to acknowledge it.
const SPREAD_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The logins of one entry, by the audience of the moment at which it was made.
#[derive(Clone, Debug)]
pub struct LoginDoor {
    tunnels: Tunnels,
    door: BelievedDoor,
    revision: u64,
}

/// Why a change of the logins has failed.
#[derive(Debug, thiserror::Error)]
pub enum LoginError {
    /// Nothing has changed.
    #[error(transparent)]
    Visitor(#[from] VisitorError),
    /// Nothing has changed.
    #[error("the link cannot be used")]
    Link(LinkError),
    /// The link stays open.
    #[error("the gateway that has made the link does not answer")]
    Unanswered,
    /// The change may be in force until the next start.
    #[error("cannot store the logins: {0}")]
    Store(#[from] io::Error),
}

impl Tunnels {
    /// Returns the logins of an admitted entry, after acting on the records of other gateways.
    /// Call it every second.
    pub async fn login_door(
        &self,
        url: &GateUrl,
        app: AppRef,
        service: OverlayId,
        port: u16,
    ) -> Result<LoginDoor, Stopped> {
        let (me, id) = (
            self.handle.me(),
            DoorId::new(&app, port, &url.host, &url.path),
        );
        let revision = self.logins_revision();
        let mut shown = self.read_logins(|book| book.signers(id));
        if let Some(gatekeeper) = self.handle.gatekeeper() {
            shown.retain(|&node, _| gatekeeper.read().trusts_logins_of(node));
        }

        let own = self.permits.of_service(service, PermitScope::All);
        let network = self
            .shared
            .logins
            .network
            .get()
            .cloned()
            .unwrap_or_default();
        let judge = move |core: &mut Core| {
            let admits = |node, permit: &Permit| lets_connect(core, &network, &app, node, permit);
            shown.retain(|&node, permit| {
                core.site().may_connect(service, node)
                    || permit.as_ref().is_some_and(|permit| admits(node, permit))
            });
            let own = own.iter().filter_map(|bytes| Permit::decode(bytes).ok());
            let valid = own.filter(|permit| admits(me, permit));
            let lasting = valid.max_by_key(|permit| permit.claim().until_s.unwrap_or(u64::MAX));
            (
                shown.into_keys().chain([me]).collect::<BTreeSet<_>>(),
                lasting,
            )
        };
        let (signers, permit) = self.handle.ask(judge).await?;

        let door = BelievedDoor { id, signers };
        let maintained = self.change_logins(|book, now_s| {
            book.maintain(now_s, &door, permit);
            Ok(())
        });
        if let Err(error) = maintained.await {
            self.warn_of_name(|| format!("gateway {url}: {error}"));
        }
        Ok(LoginDoor {
            tunnels: self.clone(),
            door,
            revision,
        })
    }

    /// A number that changes with the records.
    fn logins_revision(&self) -> u64 {
        match self.handle.gatekeeper() {
            Some(gatekeeper) => gatekeeper.read().roster_revision(),
            None => self.shared.logins.writes.load(Relaxed),
        }
    }

    /// Holds the lock of the book during `action`, which orders this node's records.
    fn read_logins<T>(&self, action: impl FnOnce(&mut LoginBook) -> T) -> T {
        let mut cached = lock(&self.shared.logins.book);
        let revision = self.logins_revision();
        cached.take_if(|(read_at, _)| *read_at != revision);

        let (_, book) = cached.get_or_insert_with(|| {
            if let Some(gatekeeper) = self.handle.gatekeeper() {
                return (revision, gatekeeper.read().login_book());
            }
            let (me, own) = (
                self.handle.me(),
                self.shared.entries.content().logins.clone(),
            );
            let records = own.into_iter().map(|record| (me, record));
            (revision, LoginBook::new(me, records))
        });
        action(book)
    }

    /// Returns once the records that `change` writes are on disk.
    async fn change_logins(
        &self,
        change: impl FnOnce(&mut LoginBook, u64) -> Result<(), LoginError>,
    ) -> Result<(), LoginError> {
        let now_s = since_1970().as_secs();
        let has_written = self.read_logins(|book| {
            change(book, now_s)?;
            self.adopt_written(book, now_s)
        })?;

        match self.handle.gatekeeper() {
            _ if !has_written => {}
            Some(gatekeeper) => {
                gatekeeper.flush().await?;
                self.handle.order(Core::sync_charter);
            }
            None => self.shared.entries.save().await?,
        }
        Ok(())
    }

    /// Moves the new records of `book` into the roster or the file. Returns whether it had any.
    fn adopt_written(&self, book: &mut LoginBook, now_s: u64) -> Result<bool, LoginError> {
        let written = book.take_written();
        if written.is_empty() {
            return Ok(false);
        }
        let Some(gatekeeper) = self.handle.gatekeeper() else {
            self.shared.entries.content().logins = book.own().cloned().collect();
            self.shared.logins.writes.fetch_add(1, Relaxed);
            return Ok(true);
        };

        let stated = gatekeeper.change(|admission| {
            let mut written = written.into_iter();
            written.try_for_each(|record| admission.state_login(now_s, record))
        });
        if let Err(error) = stated {
            *book = gatekeeper.read().login_book();
            return Err(io::Error::other(error).into());
        }
        Ok(true)
    }
}

impl LoginDoor {
    /// Returns the token of a new link.
    pub async fn invite(&self, name: &str, expires_s: u64) -> Result<LoginToken, LoginError> {
        let token = new_token()?;
        let link = token.as_link(self.id());
        self.publish(|book, now_s| Ok(book.invite(now_s, &self.door, name, link, expires_s)?))
            .await?;
        Ok(token)
    }

    /// Uses a link up, and returns the token of its cookie.
    pub async fn redeem(&self, link: LoginToken) -> Result<LoginToken, LoginError> {
        let token = new_token()?;
        let (link, cookie) = (link.as_link(self.id()), token.as_cookie(self.id()));
        self.publish(|book, now_s| {
            book.redeem(now_s, &self.door, link, cookie)
                .map_err(LoginError::Link)
        })
        .await?;

        let granted = self.await_grant(link, cookie).await;
        let withdrawn = self.tunnels.change_logins(|book, now_s| {
            book.withdraw(now_s, cookie);
            Ok(())
        });
        // The request expires by itself, and the login must reach its browser.
        drop(withdrawn.await);
        granted.map(|()| token)
    }

    /// Ends all logins and links of a visitor.
    pub async fn revoke(&self, name: &str) -> Result<(), LoginError> {
        self.publish(|book, now_s| Ok(book.revoke(now_s, &self.door, name)?))
            .await
    }

    pub const fn id(&self) -> DoorId {
        self.door.id
    }

    /// Whether any record may have changed since this was made.
    pub fn is_outdated(&self) -> bool {
        self.revision != self.tunnels.logins_revision()
    }

    pub fn check_link(&self, link: LoginToken) -> Result<(), LinkError> {
        let (now_s, link) = (since_1970().as_secs(), link.as_link(self.id()));
        self.tunnels
            .read_logins(|book| book.check_link(now_s, &self.door, link))
    }

    /// The logins and the open links, each with the gateway that has made it.
    pub fn visitors(&self) -> Vec<(NodeId, LoginLink)> {
        let now_s = since_1970().as_secs();
        self.tunnels
            .read_logins(|book| book.visitors(now_s, &self.door))
    }

    /// Stores a change, and gives it a moment to spread: the next request may go to a peer.
    async fn publish(
        &self,
        change: impl FnOnce(&mut LoginBook, u64) -> Result<(), LoginError>,
    ) -> Result<(), LoginError> {
        self.tunnels.change_logins(change).await?;

        let has_spread = |core: &mut Core| {
            core.sync_charter();
            core.roster().is_none_or(RosterGossip::has_spread)
        };
        let deadline = Instant::now() + SPREAD_WAIT;
        while self.tunnels.handle.ask(has_spread).await == Ok(false) && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn await_grant(&self, link: TokenHash, cookie: TokenHash) -> Result<(), LoginError> {
        let deadline = Instant::now() + GRANT_WAIT;
        loop {
            let now_s = since_1970().as_secs();
            let state = self
                .tunnels
                .read_logins(|book| book.check_link(now_s, &self.door, link));
            let is_own = |(_, link): &(NodeId, LoginLink)| link.cookie == Some(cookie);
            match state {
                Err(_) if self.visitors().iter().any(is_own) => return Ok(()),
                Err(error) => return Err(LoginError::Link(error)),
                Ok(()) if Instant::now() >= deadline => return Err(LoginError::Unanswered),
                Ok(()) => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

/// The site knows only the permits of nodes that have connected to a replica here.
fn lets_connect(core: &Core, network: &str, app: &AppRef, node: NodeId, permit: &Permit) -> bool {
    let role = permit.claim().role;
    matches!(role, PermitRole::Receive | PermitRole::Serve)
        && core.site().app(app).is_ok_and(|row| {
            let verified = permit.verify(row.app, network, node, role, core.now_s());
            verified.is_ok()
        })
}

fn new_token() -> io::Result<LoginToken> {
    let secret = opus_keys::random_secret().map_err(io::Error::other)?;
    Ok(LoginToken::new(secret))
}
