// SPDX-License-Identifier: Apache-2.0
//! What VMs share: data, queues and metrics.

use wasmtime::Linker;

use crate::abi::Status;
use crate::metrics::MetricType;
use crate::state::State;

pub(super) fn define(linker: &mut Linker<State>) -> wasmtime::Result<()> {
    import!(linker, "proxy_get_shared_data", |state, memory, key, key_length, pointer, length, cas_out|
        => (pointer, length, out) {
        let key = memory.get(key, key_length)?;
        if key.len() > state.plugin.limits.shared_data_bytes {
            return Err(Status::NotFound);
        }
        let data = state.plugin.tenant.data.lock();
        let (value, cas) = data.get(key)?;
        out.extend_from_slice(value);
        memory.set_u32(cas_out, cas)
    });
    import!(
        linker,
        "proxy_set_shared_data",
        |state, memory, key, key_length, value, value_length, cas| {
            let (key, value) = (
                memory.get(key, key_length)?,
                memory.get(value, value_length)?,
            );
            let result = match key.len() > state.plugin.limits.shared_data_bytes {
                true => Err(Status::InternalFailure),
                false => state
                    .plugin
                    .tenant
                    .data
                    .lock()
                    .set(key, value, cas, &state.plugin.limits),
            };
            report_limit(state, result, "shared_data_limit", "proxy_set_shared_data")
        }
    );

    import!(
        linker,
        "proxy_register_shared_queue",
        |state, memory, name, length, id_out| {
            let name = memory.get(name, length)?;
            let id = state.plugin.tenant.queues.lock().register(
                name,
                &state.consumer,
                &state.plugin.limits,
            );
            memory.set_u32(
                id_out,
                report_limit(state, id, "queue_limit", "proxy_register_shared_queue")?,
            )
        }
    );
    import!(
        linker,
        "proxy_resolve_shared_queue",
        |state, memory, vm_id, vm_id_length, name, length, id_out| {
            // Istio gives every VM the empty ID.
            if !memory.get(vm_id, vm_id_length)?.is_empty() {
                return Err(Status::NotFound);
            }
            let id = state
                .plugin
                .tenant
                .queues
                .lock()
                .resolve(memory.get(name, length)?)?;
            memory.set_u32(id_out, id)
        }
    );
    import!(
        linker,
        "proxy_enqueue_shared_queue",
        |state, memory, id, item, length| {
            let item = memory.get(item, length)?;
            let result = state
                .plugin
                .tenant
                .queues
                .lock()
                .enqueue(id, item, &state.plugin.limits);
            report_limit(state, result, "queue_limit", "proxy_enqueue_shared_queue")
        }
    );
    import!(linker, "proxy_dequeue_shared_queue", |state, _, id, pointer, length| => (pointer, length, out) {
        let item = state.plugin.tenant.queues.lock().dequeue(id)?;
        out.extend_from_slice(&item);
        Ok(())
    });

    import!(
        linker,
        "proxy_define_metric",
        |state, memory, kind, name, length, id_out| {
            let kind = MetricType::from_abi(kind).ok_or(Status::BadArgument)?;
            let id = state.plugin.metrics.define(kind, memory.get(name, length)?);
            let id = id.unwrap_or_else(|overflow| {
                state.log.refusal("metric_limit", "proxy_define_metric");
                overflow
            });
            memory.set_u32(id_out, id)
        }
    );
    import!(linker, "proxy_increment_metric", |state, _, id, offset| {
        state.plugin.metrics.increment(id, offset)
    });
    import!(linker, "proxy_record_metric", |state, _, id, sample| state
        .plugin
        .metrics
        .record(id, sample));
    import!(
        linker,
        "proxy_get_metric",
        |state, memory, id, value_out| { memory.set_u64(value_out, state.plugin.metrics.get(id)?) }
    );
    Ok(())
}

fn report_limit<T>(
    state: &mut State,
    result: Result<T, Status>,
    reason: &'static str,
    call: &'static str,
) -> Result<T, Status> {
    if matches!(result, Err(Status::InternalFailure)) {
        state.log.refusal(reason, call);
    }
    result
}
