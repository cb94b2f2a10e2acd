//! The program of every task: `server FOLDER`, with the task's name in the variable `NAME`.
//!
//! The server answers each line at port 80, over TCP and UDP, with `LINE NAME PEER HEADER`. `HEADER` has the version, the source
//! and the destination of a PROXY header, or is `-`. It first adds the answer to the file `arrivals` in the folder, so the test also learns of a
//! client that gets no reply. Port 81 answers health checks over HTTP, and `server FOLDER check` is Docker's health check.
//!
//! | file in the folder | effect |
//! |---|---|
//! | `NAME.sick` | health checks fail |
//! | `NAME.mute` | the process that listens at port 80 ends, or does not start |
//! | `NAME.ipv4` | that process does not listen on IPv6. With the variable `BINDS_ADDRESSES` it binds each of Docker's addresses, as coturn does |

use std::{
    env,
    fs::{self, File},
    io::{self, BufRead, BufReader, Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::PathBuf,
    process::{Child, Command, ExitCode},
    thread,
    time::Duration,
};

/// The first bytes of a header of version 2 of the PROXY protocol.
const PROXY_V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct Server {
    folder: PathBuf,
    name: String,
    arrivals: File,
}

fn main() -> io::Result<ExitCode> {
    let folder = PathBuf::from(env::args_os().nth(1).ok_or(io::ErrorKind::InvalidInput)?);
    let name = env::var("NAME").map_err(io::Error::other)?;
    let arrivals = File::options().append(true).open(folder.join("arrivals"))?;
    let server: &Server = Box::leak(Box::new(Server { folder, name, arrivals }));
    match env::args().nth(2).as_deref() {
        Some("check") => return Ok(u8::from(server.has("sick")).into()),
        Some(_) => server.serve()?,
        None => server.supervise()?,
    }
    Ok(ExitCode::SUCCESS)
}

impl Server {
    fn has(&self, file: &str) -> bool {
        self.folder.join(format!("{}.{file}", self.name)).exists()
    }

    /// Answers health checks, and starts and ends the process that serves clients.
    fn supervise(&'static self) -> io::Result<()> {
        let health = TcpListener::bind("0.0.0.0:81")?;
        thread::spawn(move || {
            for stream in health.incoming().flatten() {
                thread::spawn(move || self.report_health(&stream));
            }
        });
        let mut serving: Option<Child> = None;
        loop {
            if self.has("mute") {
                if let Some(mut child) = serving.take() {
                    child.kill()?;
                    child.wait()?;
                }
            } else if serving.is_none() {
                let mut command = Command::new(env::current_exe()?);
                serving = Some(command.arg(&self.folder).arg("serve").spawn()?);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn report_health(&self, mut stream: &TcpStream) -> io::Result<()> {
        if stream.read(&mut [0; 1024])? == 0 {
            return Ok(());
        }
        let status = if self.has("sick") { 503 } else { 200 };
        stream.write_all(format!("HTTP/1.0 {status} -\r\n\r\n").as_bytes())
    }

    fn serve(&'static self) -> io::Result<()> {
        let addresses = match (self.has("ipv4"), env::var_os("BINDS_ADDRESSES").is_some()) {
            (false, _) => vec![Ipv6Addr::UNSPECIFIED.into()],
            (true, false) => vec![Ipv4Addr::UNSPECIFIED.into()],
            (true, true) => docker_addresses()?,
        };
        thread::scope(|scope| {
            let servers: Vec<_> =
                addresses.into_iter().map(|ip| scope.spawn(move || self.serve_at(ip))).collect();
            servers
                .into_iter()
                .try_for_each(|server| server.join().map_err(|_| io::ErrorKind::Other)?)
        })
    }

    fn serve_at(&'static self, ip: IpAddr) -> io::Result<()> {
        let udp = UdpSocket::bind((ip, 80))?;
        let tcp = TcpListener::bind((ip, 80))?;
        thread::spawn(move || {
            loop {
                // An error concerns one datagram only.
                self.answer_datagram(&udp).ok();
            }
        });
        for stream in tcp.incoming().flatten() {
            thread::spawn(move || self.answer_stream(&stream));
        }
        Ok(())
    }

    fn answer_datagram(&self, socket: &UdpSocket) -> io::Result<()> {
        let mut buffer = [0; 256];
        let (length, peer) = socket.recv_from(&mut buffer)?;
        let mut datagram = &buffer[..length];
        let header = read_header(&mut datagram)?;
        let answer =
            self.record(&String::from_utf8_lossy(datagram), peer.ip(), header.as_deref())?;
        socket.send_to(answer.as_bytes(), peer).map(drop)
    }

    fn answer_stream(&self, mut stream: &TcpStream) -> io::Result<()> {
        let peer = stream.peer_addr()?.ip();
        let mut reader = BufReader::new(stream);
        let header = read_header(&mut reader)?;
        for line in reader.lines() {
            stream.write_all(self.record(&line?, peer, header.as_deref())?.as_bytes())?;
        }
        Ok(())
    }

    fn record(&self, line: &str, peer: IpAddr, header: Option<&str>) -> io::Result<String> {
        let header = header.unwrap_or("-");
        let answer = format!("{} {} {} {header}\n", line.trim(), self.name, peer.to_canonical());
        (&self.arrivals).write_all(answer.as_bytes())?;
        Ok(answer)
    }
}

/// Returns the source address of each route to a subnet on an interface `eth*`.
fn docker_addresses() -> io::Result<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    for route in fs::read_to_string("/proc/net/route")?.lines().filter(|it| it.starts_with("eth")) {
        let subnet = route.split('\t').nth(1).and_then(|hex| u32::from_str_radix(hex, 16).ok());
        if let Some(subnet @ 1..) = subnet {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.connect((Ipv4Addr::from(u32::from_be(subnet) + 1), 80))?;
            addresses.push(socket.local_addr()?.ip());
        }
    }
    Ok(addresses)
}

/// Consumes a PROXY header if there is one, and returns its version, source and destination.
fn read_header(reader: &mut impl BufRead) -> io::Result<Option<String>> {
    let first = reader.fill_buf()?;
    if first.starts_with(b"PROXY ") {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        let words: Vec<&str> = line.split_whitespace().collect();
        let end = |at: usize| {
            Some(SocketAddr::new(words.get(at)?.parse().ok()?, words.get(at + 2)?.parse().ok()?))
        };
        return Ok(end(2)
            .zip(end(3))
            .map(|(source, destination)| format!("1 {source} {destination}")));
    }
    if !first.starts_with(PROXY_V2) {
        return Ok(None);
    }
    let mut fixed = [0; 16];
    reader.read_exact(&mut fixed)?;
    let mut addresses = vec![0; u16::from_be_bytes([fixed[14], fixed[15]]).into()];
    reader.read_exact(&mut addresses)?;
    Ok(match fixed[13] >> 4 {
        1 => describe_v2::<4>(&addresses),
        2 => describe_v2::<16>(&addresses),
        _ => None,
    })
}

/// Reads two addresses of `N` bytes, and then their ports.
fn describe_v2<const N: usize>(bytes: &[u8]) -> Option<String>
where
    IpAddr: From<[u8; N]>,
{
    let end = |index: usize| {
        let ip = IpAddr::from(*bytes.get(index * N..)?.first_chunk::<N>()?);
        let port = u16::from_be_bytes(*bytes.get(2 * N + 2 * index..)?.first_chunk()?);
        Some(SocketAddr::new(ip, port))
    };
    Some(format!("2 {} {}", end(0)?, end(1)?))
}
