//! `wasi:http/outgoing-handler`. wasmtime-wasi-http never frees a request's options, so each request would keep one of
//! the run's resources.

use wasmtime::component::Resource;
use wasmtime_wasi_http::WasiHttpView;
use wasmtime_wasi_http::p2::bindings::http::outgoing_handler::Host as _;
use wasmtime_wasi_http::p2::bindings::http::types::{OutgoingRequest, RequestOptions};

use crate::state::RunState;

type Arguments = (Resource<OutgoingRequest>, Option<Resource<RequestOptions>>);

pub(crate) fn add_to_linker(linker: &mut wasmtime::component::Linker<RunState>) -> wasmtime::Result<()> {
    let mut handler = linker.instance("wasi:http/outgoing-handler@0.2.12")?;
    handler.func_wrap("handle", |mut store, (request, options): Arguments| {
        let mut http = store.data_mut().http();
        let response = http.handle(request, options.as_ref().map(|options| Resource::new_borrow(options.rep())));
        options.map(|options| http.table.delete(options)).transpose()?;
        match response {
            Ok(response) => Ok((Ok(response),)),
            Err(error) => Ok((Err(error.downcast()?),)),
        }
    })
}
