//! A direct gRPC call with tonic. This is the code that tonic would generate for one unary method.

use http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Request, Response};
use tonic_prost::ProstCodec;
use tower::service_fn;

use crate::{Payload, Result};

type Codec = ProstCodec<Payload, Payload>;

pub(crate) async fn serve(address: &str) -> Result<()> {
    let service = service_fn(|request| async {
        let echo = service_fn(|request: Request<Payload>| async {
            Ok(Response::new(request.into_inner()))
        });
        Ok::<_, !>(tonic::server::Grpc::new(Codec::default()).unary(echo, request).await)
    });
    Ok(Server::builder().tcp_nodelay(true).serve(address.parse()?, service).await?)
}

/// Clones share one connection.
#[derive(Clone)]
pub(crate) struct Client(tonic::client::Grpc<Channel>);

impl Client {
    pub(crate) async fn open(address: &str) -> Result<Client> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?.tcp_nodelay(true);
        Ok(Client(tonic::client::Grpc::new(endpoint.connect().await?)))
    }

    pub(crate) async fn call(&mut self, number: u64) -> Result<()> {
        let request = Request::new(Payload::new(number));
        let method = PathAndQuery::from_static("/bench.Service/Echo");
        self.0.ready().await?;
        self.0.unary(request, method, Codec::default()).await?.get_ref().check(number)
    }
}
