//! The data of the console's first page. Any key may read it, so it must name no object and no client.

use serde_json::{Value, json};
use star_core::view::{ServerRecord, Standing};

use super::State;
use crate::{
    backups::Backups,
    status::{self, ServerLine},
};

pub(super) async fn get(state: &State) -> Value {
    let cluster = state.cluster().await;
    let charts = &state.console.charts;
    charts.update(state, &cluster).await;
    let (health, backups) = tokio::join!(state.health(&cluster), state.backups(&cluster));
    let records = status::newest(&cluster.servers);
    let server = |line: &ServerLine| {
        let own = line.own.as_ref();
        let record = records.and_then(|records| records.server_named(&line.name));
        let journal = own.and_then(|own| own.journal);
        json!({
            "name": line.name,
            "addr": record.map_or(&line.addr, |record| &record.addr),
            "zone": record.map(|record| record.zone_name()),
            "state": line.state,
            "is_drained": record.is_some_and(|record| record.standing != Standing::Active),
            "is_witness": record.is_some_and(ServerRecord::is_witness),
            "version": line.version,
            "note": line.note.as_ref().or(line.error.as_ref()),
            "store": own.map(|own| own.store),
            "disk_bytes": journal.map(|journal| journal.log_bytes + journal.snapshot_bytes + journal.value_bytes),
            "traffic": charts.latest(&line.name),
        })
    };
    json!({
        "cluster": state.options.config.cluster.name,
        "version": star_core::VERSION,
        "health": health,
        "is_transient": health.problems.iter().all(|problem| problem.kind.is_transient()),
        "is_temporary": cluster.statuses().any(|own| own.is_temporary),
        "plane": cluster.plane,
        "servers": cluster.servers.iter().map(server).collect::<Value>(),
        "stars": cluster.stars,
        "unserved": cluster.stars.iter().map(|star| star.id).filter(|id| !cluster.is_served(*id)).collect::<Value>(),
        "arriving": cluster.arriving.iter().map(ToString::to_string).collect::<Value>(),
        "storage": cluster.storage.lines(true),
        "gateways": health.gateways.lines(),
        "backup": (*backups).as_ref().map(Backups::summary),
        "traffic": charts.of_servers(),
        "s3_traffic": state.options.s3_metrics.as_ref().map(|metrics| charts.of_gateway(metrics)),
    })
}
