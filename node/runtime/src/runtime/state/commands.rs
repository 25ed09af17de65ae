//! Operations that the service and the daemon run in the event loop.

use std::{net::IpAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use libp2p::{Multiaddr, PeerId};
use opus_apps::AppRef;
use opus_config::{Apps, LinkPrices, MarketOffer};
use opus_core::{Contact, NodeId, OverlayId};
use opus_dicast::aggregate::{KeySpec, Sample};
use opus_fetch::Digest;
use opus_market::{Money, cell as trader, cell::Offers};
use opus_model::{Position, money::micro};
use opus_site::{
    AttachOptions, Carry, Command, DirectoryCommand, Ending, Refusal, Restraint, Role, access,
    keys::Program, routes::ReplicaReport,
};
use opus_swarm::streams::Inbound;
use opus_transport::{
    net::{Behaviour, NetOptions, endpoint::Endpoint},
    traffic::{Activity, AppTable},
};
use tokio::sync::{mpsc, oneshot};

use super::Core;
use crate::{
    ledger::{Ended, Ledger},
    runtime::{
        attachments::{AttachReply, DeployReply},
        endpoints::{EndpointCandidate, replica_of},
        event_log::Level,
        keys::KeyReply,
        limits::{LimitState, Permits},
        replicas::ReplicaControl,
        routes::{Subscription, TablePage, locate_client},
    },
};

impl Core {
    /// The libp2p behaviours of the node.
    pub fn behaviour(&mut self) -> &mut Behaviour {
        self.ctx.behaviour()
    }

    /// Stores the addresses of a contact. Returns whether any of them can be dialled.
    pub fn learn_hint(&mut self, contact: &Contact) -> bool {
        self.ctx.learn_hint(contact)
    }

    /// Restores the [`Core::proven_addresses`] that the previous run had a few minutes ago.
    pub fn restore_reach(&mut self, addresses: Vec<Multiaddr>) {
        self.addresses.restore_reach(&mut self.ctx, addresses);
    }

    /// The current traffic accounts.
    pub fn activity(&mut self) -> &Activity {
        self.limits.activity(&self.ctx)
    }

    /// Takes the payload counts that the monthly record does not include yet.
    pub fn take_payload(&mut self) -> AppTable<256> {
        self.limits.take_payload(&self.ctx)
    }

    /// Defines a key for the whole network.
    pub fn define_key(&mut self, name: &str, spec: KeySpec) -> KeyReply {
        self.keys.define_key(&mut self.ctx, name, spec)
    }

    /// Sets this node's value of a key, for as long as the program is connected.
    pub fn set_key(&mut self, program: &Program, name: &str, sample: Sample) -> KeyReply {
        self.keys.set_key(&mut self.ctx, program, name, sample)
    }

    /// Withdraws the value that this connection set.
    pub fn unset_key(&mut self, conn: u64, name: &str) -> KeyReply {
        self.keys.unset_key(&mut self.ctx, conn, name)
    }

    /// Sets the slots that a program declares an application needs for the requests at this node.
    /// Returns `false` if there are too many such demands.
    pub fn set_demand(&mut self, conn: u64, app: OverlayId, slots: f64) -> bool {
        self.market.set_demand(&mut self.ctx, conn, app, slots)
    }

    /// Requests the offers for an application from the cell's agent.
    pub fn ask_offers(&mut self, app: OverlayId) -> oneshot::Receiver<Option<Box<Offers>>> {
        self.market.ask_offers(&mut self.ctx, app)
    }

    /// Sets the ledger that records the charges for leases.
    pub fn set_ledger(&mut self, ledger: Ledger) {
        self.market.keep_ledger(ledger);
    }

    /// Sets the programs that can run in this node's slots.
    pub fn set_program_policy(&mut self, programs: Apps) {
        self.ctx.programs = Some(programs);
        self.wiring.update_filter(&mut self.ctx);
    }

    /// Subscribes to the replicas of a service for local clients.
    ///
    /// Errors: the application is unknown, or is not a service.
    pub fn subscribe(&mut self, app: &AppRef) -> Result<Arc<Subscription>, Refusal> {
        self.use_name(app);
        let has_kademlia = self.ctx.behaviour().reach.kad.is_enabled();
        let (app, service) = self.wiring.subscribe(&mut self.ctx, app, has_kademlia)?;
        Ok(self.routes.share(&self.ctx, app, service))
    }

    pub fn subscription(&self, service: OverlayId) -> Option<Arc<Subscription>> {
        self.routes.subscription(service)
    }

    /// Checks the encoded `permits` of a local client, and keeps them for the replicas' requests.
    ///
    /// Errors: the spec is unknown, or this node is outside the audience and no permit is valid.
    pub fn admit_client(&mut self, app: &AppRef, permits: &[Vec<u8>]) -> Result<(), Refusal> {
        self.routes.admit_client(&mut self.ctx, app, permits)
    }

    /// Requests the page of a subscribed service's replicas that follows the node `after`. The
    /// reply may never come. The channel closes if too many requests wait.
    pub fn list_replicas(
        &mut self,
        service: OverlayId,
        after: Option<NodeId>,
    ) -> oneshot::Receiver<TablePage> {
        self.routes.pages.request(&mut self.ctx, service, after)
    }

    /// The position of this node or of a connected one whose address resembles the client's.
    pub fn locate_client(&self, client: IpAddr) -> Option<Position> {
        locate_client(&self.ctx, client)
    }

    /// Records that the program at an endpoint accepts connections. Ignored if the root has
    /// announced replicas in the meantime.
    pub fn on_endpoint_reached(&mut self, service: OverlayId, endpoint: Endpoint) {
        let (ctx, subscriptions) = (&mut self.ctx, &mut self.wiring.subscriptions);
        let replica = replica_of(endpoint);
        if let Some(request) = subscriptions.on_reached(ctx.now(), ctx.site(), service, replica) {
            ctx.site_command(request);
        }
        self.routes.sync(ctx, subscriptions);
    }

    /// Takes the receiver of endpoints to try; `None` after the first call.
    pub fn take_endpoint_candidates(&mut self) -> Option<mpsc::Receiver<EndpointCandidate>> {
        self.endpoints.take_candidates()
    }

    /// Fetches a program, unless this node has it. The result is `None` if no node has it.
    pub fn fetch(&mut self, digest: Digest) -> oneshot::Receiver<Option<Bytes>> {
        self.downloads.fetch(&mut self.ctx, digest)
    }

    /// Changes the local names, or restores the directory.
    pub fn directory_command(&mut self, command: DirectoryCommand) {
        self.ctx.site_command(Command::Directory(command));
    }

    /// Records that a program or client uses `app`, which pins a short name. Call it before looking
    /// the name up.
    pub fn use_name(&mut self, app: &AppRef) {
        self.sync_roster();
        self.directory_command(DirectoryCommand::Use(app.clone()));
    }

    /// Deploys, updates or retires an application by its signed spec.
    pub fn deploy(&mut self, signed: Vec<u8>, dry_run: bool) -> oneshot::Receiver<DeployReply> {
        self.attachments.deploy(&mut self.ctx, signed, dry_run)
    }

    /// Attaches a local program. Returns the id with which [`Self::detach`] withdraws the request.
    pub fn attach(
        &mut self,
        app: AppRef,
        role: Role,
        options: AttachOptions,
    ) -> (u32, oneshot::Receiver<AttachReply>) {
        self.attachments.attach(&mut self.ctx, app, role, options)
    }

    /// Applies `permits`. Call it about once a second, and after each change.
    pub fn apply_limits(&mut self, permits: Permits) {
        let mut lending = LimitState::with_upload(&self.ctx, permits.lending);
        if self.ctx.site().is_guest() {
            lending.carry = Carry::Nothing;
        }

        let is_open = lending.carry == Carry::All;
        let continues = is_open && lending.restraint < Restraint::Shed;
        let accepts = is_open && lending.restraint == Restraint::None;
        self.ctx.guard.traffic().refuse_circuits(!continues);
        self.addresses.allow_circuits(&mut self.ctx, accepts);
        self.relaying.set_policy(&lending);
        self.limits.allow_programs(permits.programs_may_send);
        if !permits.programs_may_send {
            self.end_metered_sinks();
        }
        self.ctx.data.set_ring_bytes(permits.ring_bytes);
        let behaviour = self.ctx.behaviour();
        behaviour
            .opus
            .fetch
            .command(opus_fetch::module::Command::PassOn(accepts));
        behaviour
            .links
            .addresses
            .accept(permits.accepts_connections);
        if self.ctx.guard.traffic().is_offline() {
            self.limits.go_offline(&mut self.ctx);
        } else {
            self.limits.resume_listening(&mut self.ctx);
        }
        self.wiring.lend(&mut self.ctx, lending);
    }

    /// Ends the attachments that receive over a connection that counts towards the monthly limit.
    /// They cannot take more frames, and in a complete application they would stall all other
    /// receivers.
    fn end_metered_sinks(&mut self) {
        let meter = self.ctx.guard.traffic().meter();
        let routes = self.ctx.peers.routes();
        let metered = routes.filter(|(_, route)| meter.counts_for_month(route.zone));
        let metered: Vec<_> = metered
            .filter_map(|(peer, _)| opus_swarm::node_id(peer))
            .collect();
        for row in self.ctx.site().attachments() {
            let parent = self
                .ctx
                .site()
                .edges(row.overlay)
                .and_then(|(parent, _)| parent);
            if row.role != Role::Source && parent.is_some_and(|it| metered.contains(&it)) {
                self.attachments.report_end(row.att, Ending::MonthUsedUp);
                self.detach(row.att);
                self.limits.cut_off(row.overlay);
            }
        }
    }

    /// Sets whether a copy of another owner's store runs here. Default limits then cover it.
    pub(crate) const fn set_holds_store_of_others(&mut self, holds: bool) {
        self.limits.holds_store_of_others = holds;
    }

    /// Applies the connection limits, lists and bootstrap addresses of `options`, and closes the
    /// connections that the lists no longer admit. All other options need a restart.
    pub fn reconfigure(&mut self, options: NetOptions) {
        self.ctx
            .guard
            .reconfigure(&options.bootstrap, options.lists.clone());
        self.ctx.behaviour().links.reconfigure(&options);
        for connection in self.ctx.peers.unlisted(&options.lists) {
            self.ctx.swarm.close_connection(connection);
        }
        if self.ctx.options.bootstrap != options.bootstrap {
            self.health.forget_bootstrap_failure();
        }
        self.ctx.options.bootstrap = options.bootstrap;
        self.ctx.options.lists = options.lists;
        self.ctx.options.connections_max = options.connections_max;
    }

    /// Dials an address that the operator has configured.
    pub fn dial(&mut self, peer: PeerId, address: Multiaddr) {
        let now = self.ctx.clock.now();
        self.ctx.book_mut().add_configured(now, peer, address);
        self.ctx.behaviour().links.peers.maintain_now();
    }

    /// Leaves all overlays and the hierarchy, handing over children and agent roles. The loop keeps
    /// running while it has handles.
    pub fn drain(&mut self) {
        if !std::mem::replace(&mut self.ctx.draining, true) {
            self.ctx
                .log
                .record(Level::Info, "life", "draining: leaving every overlay");
            self.addresses.drain();
            self.wiring.drain(&mut self.ctx);
        }
    }

    /// Applies a correction of the system clock. `epoch` is the Unix time at
    /// [`opus_core::Time::ZERO`]. Grants, records, leases, the ledger and link statistics depend on
    /// it.
    pub fn set_clock(&mut self, epoch: Duration) {
        self.ctx.epoch = epoch;
        let clock = opus_probe::Command::Clock(epoch);
        self.ctx.behaviour().opus.probe.command(clock);
        let ms = u64::try_from(epoch.as_millis()).unwrap_or(u64::MAX);
        self.ctx.trader_command(trader::Command::Clock(ms));
        let clock = access::Input::Clock(epoch);
        self.ctx.site_command(Command::Access(clock));
        self.wiring.replicas.renew_records();
    }

    /// Applies the prices of a reloaded configuration. If they have changed, they replace those of
    /// [`Self::set_prices`].
    pub fn configure_prices(&mut self, prices: LinkPrices) {
        self.ctx
            .prices
            .configure(self.ctx.swarm.behaviour_mut(), prices);
    }

    /// Overrides the link prices in all overlays, until the node stops.
    pub fn set_prices(&mut self, prices: LinkPrices) {
        if self.ctx.prices.set(self.ctx.swarm.behaviour_mut(), prices) {
            let msg = "link prices changed until the node stops; see opus-node prices";
            self.ctx.log.record(Level::Info, "overlay", msg);
        }
    }

    /// Ends an attachment.
    pub fn detach(&mut self, att: u32) {
        self.attachments.forget(att);
        self.replicas().detach(att);
        self.ctx.data.close_queue(att);
        self.ctx.site_command(Command::Detach { att });
    }

    /// Records that an attachment belongs to a component, which runs in a slot.
    pub fn mark_component(&mut self, att: u32) {
        let command = Command::InSlot { att };
        self.ctx.site_command(command);
    }

    /// Withdraws the demands and key values of a closed connection.
    pub fn end_program(&mut self, conn: u64) {
        self.market.withdraw_demands(&mut self.ctx, conn);
        self.keys.withdraw_all(&mut self.ctx, conn);
        self.replicas().end_program(conn);
    }

    /// Stores a program and serves it to other nodes.
    pub fn store_program(&mut self, bytes: Bytes) {
        self.ctx
            .behaviour()
            .opus
            .fetch
            .command(opus_fetch::module::Command::Hold(bytes));
    }

    /// Changes the slots and the reserve price that the node offers.
    pub fn set_offer(&mut self, offer: MarketOffer) {
        self.ctx.trader_command(trader::Command::Slots {
            slots: offer.slots,
            reserve: Money(micro(offer.reserve)),
        });
    }

    /// Asks the cell's agent to sign the end of a ledger epoch that is on disk.
    pub fn close_epoch(&mut self, ended: Ended) {
        let Ended { epoch, head } = ended;
        self.ctx
            .trader_command(trader::Command::Close { epoch, head });
    }

    /// Records an attached program's report of its work.
    pub fn report(&mut self, overlay: OverlayId, att: u32, report: ReplicaReport) {
        self.wiring.report(&mut self.ctx, overlay, att, report);
    }

    /// Operations on the service replicas that run at this node.
    pub fn replicas(&mut self) -> ReplicaControl<'_> {
        self.replicas.control(&mut self.ctx, &mut self.wiring)
    }

    /// Takes the receiver of inbound substreams for direct messages; `None` after the first call.
    pub fn direct_streams(&mut self) -> Option<Inbound> {
        self.ctx.behaviour().opus.direct.inbound()
    }
}
