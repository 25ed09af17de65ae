//! Fuzzes the IPC protocol between programs and their node.

use bytes::{Bytes, BytesMut};
use opus_ipc::{
    Body, Method, Raw, json,
    message::{
        AppAttach, AppDeploy, AppDetach, AppLine, AppList, AppLogs, AppProgram, AppReport,
        AppRetire, AppShow, AppUpdate, AppView, AppWhy, Attached, Check, Defined, Deployed,
        DicastDefine, DicastSet, DicastShow, DicastUnset, DicastView, EventItem, Frame,
        FramesFlush, FramesRecv, FramesSend, FromClient, FromNode, LeaseItem, LeaseWatch, LogItem,
        MarketItem, MarketShow, MarketView, MarketWant, MarketWatch, MemberItem, MembershipWatch,
        NodeConfig, NodeConfigCheck, NodeDoctor, NodeDrain, NodeEvents, NodeLimitSet, NodeLogSet,
        NodePeers, NodeReload, NodeStatus, NodeTraffic, NodeUsage, OverlayLine, OverlayList,
        OverlayPriceSet, OverlayPrices, OverlayShow, OverlayView, PeerLine, PricesView,
        RouteResolve, RouteWatch, Routes, Sent, Status, Tree, UsageLine, View, WhyView,
    },
    wire,
};

/// Parses a byte stream as frames in both directions and round-trips their bodies.
pub fn frames(bytes: &[u8]) {
    let mut buffer = BytesMut::from(bytes);
    while let Ok(Some(item)) = wire::split(&mut buffer, wire::FRAME_MAX) {
        if let Ok(frame) = FromClient::read(&item) {
            let again = FromClient::read(&written(|out| frame.write(out)));
            assert_eq!(again.as_ref(), Ok(&frame));
            if let FromClient::Req { method, params, .. } = &frame {
                check_params(Method::parse(method.name()), params);
            }
        }
        if let Ok(frame) = FromNode::read(&item) {
            let again = FromNode::read(&written(|out| frame.write(out)));
            assert_eq!(again.as_ref(), Ok(&frame));
            match &frame {
                FromNode::Res { call, result } => check_result(*call, result),
                FromNode::Item { call, item } => check_result(*call, item),
                FromNode::Welcome(_)
                | FromNode::Err { .. }
                | FromNode::End { .. }
                | FromNode::Goaway(_) => {}
            }
        }
        as_json(&Raw(item));
    }
}

/// Writes a frame and splits it off again, which checks that it is within the limits.
fn written(write: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut out = BytesMut::new();
    write(&mut out);
    let item =
        wire::split(&mut out, wire::FRAME_MAX).expect("a written frame must be within the limits");
    item.expect("a frame is written whole")
}

/// Round-trips the parameters of a request.
fn check_params(method: Option<Method>, params: &Raw) {
    match method {
        Some(Method::NodeStatus) => body::<NodeStatus>(params),
        Some(Method::NodePeers) => body::<NodePeers>(params),
        Some(Method::NodeEvents) => body::<NodeEvents>(params),
        Some(Method::NodeDoctor) => body::<NodeDoctor>(params),
        Some(Method::NodeDrain) => body::<NodeDrain>(params),
        Some(Method::NodeLogSet) => body::<NodeLogSet>(params),
        Some(Method::NodeTraffic) => body::<NodeTraffic>(params),
        Some(Method::NodeUsage) => body::<NodeUsage>(params),
        Some(Method::NodeConfig) => body::<NodeConfig>(params),
        Some(Method::NodeConfigCheck) => body::<NodeConfigCheck>(params),
        Some(Method::NodeReload) => body::<NodeReload>(params),
        Some(Method::NodeLimitSet) => body::<NodeLimitSet>(params),
        Some(Method::AppDeploy) => body::<AppDeploy>(params),
        Some(Method::AppUpdate) => body::<AppUpdate>(params),
        Some(Method::AppRetire) => body::<AppRetire>(params),
        Some(Method::AppProgram) => body::<AppProgram>(params),
        Some(Method::AppList) => body::<AppList>(params),
        Some(Method::AppShow) => body::<AppShow>(params),
        Some(Method::AppAttach) => body::<AppAttach>(params),
        Some(Method::AppDetach) => body::<AppDetach>(params),
        Some(Method::FramesSend) => body::<FramesSend>(params),
        Some(Method::FramesFlush) => body::<FramesFlush>(params),
        Some(Method::FramesRecv) => body::<FramesRecv>(params),
        Some(Method::MembershipWatch) => body::<MembershipWatch>(params),
        Some(Method::LeaseWatch) => body::<LeaseWatch>(params),
        Some(Method::OverlayList) => body::<OverlayList>(params),
        Some(Method::OverlayShow) => body::<OverlayShow>(params),
        Some(Method::OverlayPrices) => body::<OverlayPrices>(params),
        Some(Method::OverlayPriceSet) => body::<OverlayPriceSet>(params),
        Some(Method::DicastShow) => body::<DicastShow>(params),
        Some(Method::DicastView) => body::<DicastView>(params),
        Some(Method::DicastDefine) => body::<DicastDefine>(params),
        Some(Method::DicastSet) => body::<DicastSet>(params),
        Some(Method::DicastUnset) => body::<DicastUnset>(params),
        Some(Method::MarketShow) => body::<MarketShow>(params),
        Some(Method::MarketWatch) => body::<MarketWatch>(params),
        Some(Method::MarketWant) => body::<MarketWant>(params),
        Some(Method::AppWhy) => body::<AppWhy>(params),
        Some(Method::AppLogs) => body::<AppLogs>(params),
        Some(Method::AppReport) => body::<AppReport>(params),
        Some(Method::RouteResolve) => body::<RouteResolve>(params),
        Some(Method::RouteWatch) => body::<RouteWatch>(params),
        Some(Method::IpcSchema) | None => {}
    }
}

/// Checks a result or stream item. A real client knows the method; here the call number selects the
/// type.
fn check_result(call: u32, raw: &Raw) {
    match call % 22 {
        0 => body::<Status>(raw),
        1 => {
            body::<Vec<PeerLine>>(raw);
            body::<Vec<UsageLine>>(raw);
        }
        2 => {
            body::<EventItem>(raw);
            body::<LogItem>(raw);
        }
        3 => body::<Vec<Check>>(raw),
        4 => body::<Deployed>(raw),
        5 => body::<Vec<AppLine>>(raw),
        6 => body::<AppView>(raw),
        7 => body::<Attached>(raw),
        8 => body::<Sent>(raw),
        9 => body::<Frame>(raw),
        10 => {
            body::<MemberItem>(raw);
            body::<LeaseItem>(raw);
        }
        11 => body::<Tree>(raw),
        12 => body::<View>(raw),
        13 => body::<Defined>(raw),
        14 => body::<Vec<OverlayLine>>(raw),
        15 => body::<OverlayView>(raw),
        16 => body::<PricesView>(raw),
        17 => body::<MarketView>(raw),
        18 => body::<MarketItem>(raw),
        19 => body::<WhyView>(raw),
        20 => body::<Routes>(raw),
        _ => body::<String>(raw),
    }
}

fn body<T: Body>(raw: &Raw) {
    if let Ok(value) = raw.get::<T>() {
        let once = Raw::of(&value);
        let read: T = once.get().expect("an encoded value must decode");
        assert_eq!(Raw::of(&read), once);
    }
}

/// Round-trips a value through JSON, unless JSON cannot represent it.
fn as_json(raw: &Raw) {
    if let Ok(value) = json::from_raw(raw) {
        let back = json::to_raw(&value).ok();
        let again = back.and_then(|raw| json::from_raw(&raw).ok());
        assert!(again.is_none_or(|again| again == value));
    }
}
