//! Open connections to a floating address, and their tasks.

use std::{
    io::{Read, Write},
    net::{IpAddr, TcpListener, TcpStream},
    time::Duration,
};

use anyhow::{Context, Result};
use portolan_e2e::{
    Cluster, Task,
    stream::{both_ends, connect, echo, listen_v6},
};
use portolan_testbed::Process;

const STACK: &str = "
services:
  echo: {ports: ['9000:90'], x-portolan: {ipv6: true, drain: 200ms}}
  news: {ports: ['9001:91'], x-portolan: {ipv6: true, drain: 200ms}}
";
/// TCP repeats a packet after 0.2, 0.6, 1.4, 3, 6.2 and 12.6 s.
pub(crate) const REPEATED: Duration = Duration::from_secs(14);

/// Three tasks that echo, and one that only speaks.
pub(crate) struct Servers {
    news: TcpListener,
    _programs: Vec<Process>,
    _tasks: Vec<Task>,
}

impl Servers {
    pub(crate) fn start(cluster: &mut Cluster, node: usize) -> Result<Self> {
        cluster.apply(0, STACK)?;
        cluster.wait_healthy_everywhere("news", 0)?;
        let (mut programs, mut tasks) = (Vec::new(), vec![cluster.task("news", node, "news")?]);
        let news = listen_v6(&tasks[0].netns, 91)?;
        for label in ["e1", "e2", "e3"] {
            let task = cluster.task(label, node, "echo")?;
            let mut socat = task.netns.command("socat");
            socat.args(["TCP6-LISTEN:90,fork,reuseaddr,nodelay,ipv6only=0,backlog=64", "PIPE"]);
            programs.push(task.netns.spawn(&mut socat)?.listening(90)?);
            tasks.push(task);
        }
        cluster.wait_served("echo", 3)?;
        cluster.wait_served("news", 1)?;
        Ok(Self { news, _programs: programs, _tasks: tasks })
    }

    /// Opens this many connections to each service.
    pub(crate) fn connect(
        &self,
        cluster: &Cluster,
        ip: IpAddr,
        count: usize,
    ) -> Result<Connections> {
        let mut connections = Connections { echoes: Vec::new(), news: Vec::new() };
        for _ in 0..count {
            let mut stream = connect(&cluster.client, (ip, 9000).into())?;
            echo(&mut stream, b"hello")?;
            let (client, task) = both_ends(&cluster.client, (ip, 9001).into(), &self.news)?;
            [&stream, &client].iter().try_for_each(|it| it.set_read_timeout(Some(REPEATED)))?;
            connections.echoes.push(stream);
            connections.news.push((client, task));
        }
        Ok(connections)
    }
}

pub(crate) struct Connections {
    echoes: Vec<TcpStream>,
    /// The ends of the clients, which never send data, and those of the task.
    news: Vec<(TcpStream, TcpStream)>,
}

impl Connections {
    /// Fills the buffers of a client that only listens, so that its task has nothing to repeat and only probes the window.
    /// Returns the number of bytes.
    pub(crate) fn fill_window(&self) -> Result<u64> {
        let mut task = &self.news[0].1;
        task.set_write_timeout(Some(Duration::from_millis(100)))?;
        let written = (0..5000).map_while(|_| task.write(&[7; 10_000]).ok()).sum::<usize>();
        Ok(written as u64)
    }

    /// Reads at most this many of those bytes, until none comes for a time. Returns their number.
    pub(crate) fn empty_window(&self, bytes: u64, silence: Duration) -> Result<u64> {
        let (mut client, mut read) = (&self.news[0].0, Vec::new());
        client.set_read_timeout(Some(silence))?;
        // The caller judges by the number of bytes.
        drop(Read::by_ref(&mut client).take(bytes).read_to_end(&mut read));
        Ok(read.len() as u64)
    }

    /// Sends data on each connection, which may get lost at first.
    pub(crate) fn send(&self) -> Result<()> {
        let mut senders = self.echoes.iter().chain(self.news.iter().map(|(_, task)| task));
        Ok(senders.try_for_each(|mut stream| stream.write_all(&[7; 5000]))?)
    }

    /// Waits until the clients have the data of [`Self::send`].
    pub(crate) fn receive(&self) -> Result<()> {
        let read = |mut stream: &TcpStream| stream.read_exact(&mut [0; 5000]);
        self.echoes.iter().try_for_each(read).context("a connection with an echo")?;
        self.news
            .iter()
            .map(|(client, _)| client)
            .try_for_each(read)
            .context("a client that only listens")
    }

    pub(crate) fn go_on(&self) -> Result<()> {
        self.send().and_then(|()| self.receive())
    }
}
