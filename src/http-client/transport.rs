//! TCP and TLS for ureq. Its own connectors wait minutes for an address that drops packets, and cannot
//! use another certificate verifier.

use std::io::{self, Read, Write};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, Either, LazyBuffers, NextTimeout, TcpConnector,
    Transport, TransportAdapter,
};
use ureq::{Error, Timeout};

use queen_tls::{TrustedCertificates, client_builder};

/// The time limits of successive attempts, each of which ureq divides among the addresses.
const ATTEMPT_LIMITS: [Duration; 3] =
    [Duration::from_secs(2), Duration::from_secs(8), Duration::from_secs(20)];

/// Starts with a short limit, so that the next address is tried soon.
#[derive(Debug, Default)]
pub(super) struct RetryingConnector(TcpConnector);

impl<In: Transport> Connector<In> for RetryingConnector {
    type Out = <TcpConnector as Connector<In>>::Out;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        mut chained: Option<In>,
    ) -> Result<Option<Self::Out>, Error> {
        let mut left = *details.timeout.after;
        for limit in ATTEMPT_LIMITS {
            let after = limit.min(left);
            let attempt = ConnectionDetails {
                addrs: details.addrs.clone(),
                now: (details.current_time)(),
                timeout: NextTimeout { after: after.into(), ..details.timeout },
                current_time: Arc::clone(&details.current_time),
                run_connector: Arc::clone(&details.run_connector),
                register_shutdown: Arc::clone(&details.register_shutdown),
                ..*details
            };
            match self.0.connect(&attempt, chained.take()) {
                Err(Error::Timeout(_)) if left > after => left -= after,
                result => return result,
            }
        }
        Err(Error::Timeout(Timeout::Connect))
    }
}

#[derive(Debug, Default)]
pub(super) struct TlsConnector {
    /// Loaded by the first TLS connection.
    config: OnceLock<Result<Arc<ClientConfig>, String>>,
}

fn load_config() -> Result<Arc<ClientConfig>, String> {
    Ok(Arc::new(client_builder(TrustedCertificates::system()?).with_no_client_auth()))
}

impl<In: Transport> Connector<In> for TlsConnector {
    type Out = Either<In, TlsTransport>;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        chained: Option<In>,
    ) -> Result<Option<Self::Out>, Error> {
        let Some(plain) = chained else {
            return Ok(None);
        };
        if !details.needs_tls() {
            return Ok(Some(Either::A(plain)));
        }
        let config = self.config.get_or_init(load_config).clone().map_err(io::Error::other)?;
        let host = details.uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned());
        let name = name.map_err(|_| Error::Tls("the host name is not valid"))?;
        let mut session = ClientConnection::new(config, name)?;
        let plain: Box<dyn Transport> = Box::new(plain);
        let mut socket = TransportAdapter::new(plain, Arc::clone(&details.current_time));
        socket.set_timeout(details.timeout);
        session.complete_io(&mut socket)?;
        let limits = details.config;
        Ok(Some(Either::B(TlsTransport {
            buffers: LazyBuffers::new(limits.input_buffer_size(), limits.output_buffer_size()),
            stream: Box::new(StreamOwned::new(session, socket)),
        })))
    }
}

#[derive(derive_more::Debug)]
#[debug("TlsTransport")]
pub(super) struct TlsTransport {
    buffers: LazyBuffers,
    stream: Box<StreamOwned<ClientConnection, TransportAdapter>>,
}

impl Transport for TlsTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.stream.sock.set_timeout(timeout);
        self.stream.write_all(&self.buffers.output()[..amount])?;
        Ok(self.stream.flush()?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        self.stream.sock.set_timeout(timeout);
        let received = self.stream.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(received);
        Ok(received > 0)
    }

    fn is_open(&mut self) -> bool {
        self.stream.sock.get_mut().is_open()
    }

    fn is_tls(&self) -> bool {
        true
    }
}
