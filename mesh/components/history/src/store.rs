//! The folder `events` in the state directory. Each file `TIME.jsonl` has one event on each line, and `checkpoint.json` the state for
//! the next agent. A thread of its own reads and writes them.

use std::{
    collections::VecDeque,
    fs::{self, File, OpenOptions},
    io::{self, BufRead, BufReader, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError, mpsc},
    time::{Duration, UNIX_EPOCH},
};

use portolan_api::{Event, EventFilter};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::oneshot;

const FOLDER: &str = "events";
const CHECKPOINT: &str = "checkpoint.json";
/// The size and the age at which the next file begins.
const FILE_BYTES: u64 = 1 << 20;
const FILE_MS: u64 = 86_400_000;
/// The size of all full files, and the age of their last events.
const MAX_BYTES: u64 = 15 << 20;
const MAX_AGE: Duration = Duration::from_hours(7 * 24);
/// The number of jobs that may wait for the disk.
const QUEUE: usize = 256;

/// The events that were read, and the reason why some are missing.
type Read = (Vec<Event>, Option<String>);

#[derive(Clone)]
pub(crate) struct Store {
    folder: PathBuf,
    jobs: mpsc::SyncSender<Job>,
    shared: Arc<Mutex<Shared>>,
}

#[derive(Default)]
struct Shared {
    /// The latest checkpoint, unless it is written.
    checkpoint: Option<Vec<u8>>,
    error: Option<String>,
}

enum Job {
    Save(Vec<Event>),
    Read(EventFilter, usize, oneshot::Sender<Read>),
    Close(oneshot::Sender<()>),
}

impl Store {
    pub(crate) fn open(state_dir: &Path) -> Self {
        let (jobs, queue) = mpsc::sync_channel(QUEUE);
        let store = Self { folder: state_dir.join(FOLDER), jobs, shared: Arc::default() };
        let (folder, shared) = (store.folder.clone(), Arc::clone(&store.shared));
        let started = std::thread::Builder::new()
            .name("history".to_owned())
            .spawn(move || work(&folder, &queue, &shared));
        lock(&store.shared).error = started.err().map(|error| error.to_string());
        store
    }

    /// Reads the last agent's checkpoint. A damaged one costs only the ends of its problems and outages.
    pub(crate) fn checkpoint<T: Default + DeserializeOwned>(&self) -> T {
        base::cache::read(&self.folder.join(CHECKPOINT)).unwrap_or_default()
    }

    pub(crate) fn save(&self, events: Vec<Event>, checkpoint: &impl Serialize) {
        lock(&self.shared).checkpoint = serde_json::to_vec(checkpoint).ok();
        if let Err(mpsc::TrySendError::Full(_)) = self.jobs.try_send(Job::Save(events)) {
            lock(&self.shared).error = Some("the disk is not responding".to_owned());
        }
    }

    /// Returns the last `most` events that a filter selects.
    pub(crate) async fn read(&self, filter: EventFilter, most: usize) -> Read {
        let (reply, answer) = oneshot::channel();
        drop(self.jobs.try_send(Job::Read(filter, most, reply)));
        answer.await.unwrap_or_else(|_| {
            (Vec::new(), Some("it cannot read its stored events right now".to_owned()))
        })
    }

    pub(crate) async fn close(&self) {
        let (reply, done) = oneshot::channel();
        drop(self.jobs.try_send(Job::Close(reply)));
        done.await.ok();
    }

    pub(crate) fn error(&self) -> Option<String> {
        lock(&self.shared).error.clone()
    }
}

pub(crate) fn remove(state_dir: &Path) -> Result<(), String> {
    let folder = state_dir.join(FOLDER);
    match fs::remove_dir_all(&folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(format!("cannot remove {}: {error}", folder.display()))
        }
        _ => Ok(()),
    }
}

fn lock(shared: &Mutex<Shared>) -> std::sync::MutexGuard<'_, Shared> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

fn work(folder: &Path, queue: &mpsc::Receiver<Job>, shared: &Mutex<Shared>) {
    let mut unsaved: Vec<Event> = Vec::new();
    for job in queue {
        match job {
            Job::Save(events) => {
                unsaved.extend(events);
                unsaved.drain(..unsaved.len().saturating_sub(10 * crate::IN_MEMORY));
                let checkpoint = lock(shared).checkpoint.take();
                // The checkpoint comes first, because an agent that ends does not wait for a slow disk.
                let replaced = create(folder).and_then(|()| {
                    checkpoint.map_or(Ok(()), |it| replace(&folder.join(CHECKPOINT), &it))
                });
                let saved = append(folder, &unsaved, base::now_ms())
                    .map(|()| unsaved.clear())
                    .and(replaced);
                lock(shared).error =
                    saved.err().map(|error| format!("{}: {error}", folder.display()));
            }
            Job::Read(_, _, reply) if reply.is_closed() => {}
            Job::Read(filter, most, reply) => drop(reply.send(read(folder, &filter, most))),
            Job::Close(reply) => return reply.send(()).unwrap_or_default(),
        }
    }
}

/// Creates the folder. The state directory may have been removed, and must not come back.
fn create(folder: &Path) -> io::Result<()> {
    fs::create_dir(folder).or_else(|error| if folder.is_dir() { Ok(()) } else { Err(error) })
}

/// Replaces a file without waiting for the disk, because it changes twice a minute.
fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&new)?
        .write_all(bytes)?;
    fs::rename(new, path)
}

/// Returns the files with the times of their names, the oldest first.
fn files(folder: &Path) -> io::Result<Vec<(u64, PathBuf, fs::Metadata)>> {
    let entries = fs::read_dir(folder)?.flatten().filter_map(|entry| {
        let begun = entry.file_name().to_str()?.strip_suffix(".jsonl")?.parse().ok()?;
        Some((begun, entry.path(), entry.metadata().ok().filter(fs::Metadata::is_file)?))
    });
    let mut all: Vec<(u64, PathBuf, fs::Metadata)> = entries.collect();
    all.sort_by_key(|it| it.0);
    Ok(all)
}

/// Adds events to the newest file, and removes the files that are too old or too many.
fn append(folder: &Path, events: &[Event], now: u64) -> io::Result<()> {
    let all = files(folder)?;
    let mut bytes = 0;
    for (_, path, about) in all.iter().rev() {
        bytes += about.len();
        if bytes > MAX_BYTES || about.modified()?.elapsed().is_ok_and(|age| age > MAX_AGE) {
            fs::remove_file(path)?;
        }
    }
    if events.is_empty() {
        return Ok(());
    }
    let name = match all.last() {
        Some((begun, _, about))
            if about.len() < FILE_BYTES && now.saturating_sub(*begun) < FILE_MS =>
        {
            *begun
        }
        // The clock may have been set back.
        last => now.max(last.map_or(0, |it| it.0 + 1)),
    };
    // Each line begins with its break, so that one which a power failure has cut off damages no other.
    let mut lines = Vec::new();
    for event in events {
        lines.push(b'\n');
        serde_json::to_writer(&mut lines, event)?;
    }
    let mut file = OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(folder.join(format!("{name}.jsonl")))?;
    file.write_all(&lines)?;
    file.sync_data()
}

fn read(folder: &Path, filter: &EventFilter, most: usize) -> Read {
    let (mut events, mut damaged) = (VecDeque::new(), 0);
    let since =
        UNIX_EPOCH + Duration::from_millis(filter.since_ms.saturating_sub(1000).min(1 << 50));
    let mut read_all = || -> io::Result<()> {
        for (_, path, _) in
            files(folder)?.iter().filter(|it| it.2.modified().is_ok_and(|at| at >= since))
        {
            for line in BufReader::new(File::open(path)?).split(b'\n') {
                match line? {
                    line if line.is_empty() => {}
                    line => match serde_json::from_slice(&line) {
                        Ok(event) => events.extend(Some(event).filter(|it| filter.selects(it))),
                        Err(_) => damaged += 1,
                    },
                }
                events.drain(..events.len().saturating_sub(most));
            }
        }
        Ok(())
    };
    let error = read_all().err().filter(|it| it.kind() != io::ErrorKind::NotFound);
    let gap = error.map(|error| format!("cannot read {}: {error}", folder.display()));
    (
        events.into(),
        gap.or_else(|| {
            (damaged > 0).then(|| format!("its stored events are damaged in {damaged} places"))
        }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Kind;

    fn event(text: &str) -> Event {
        Kind::TaskEnded.of_node("n1", text.to_owned(), 1)
    }

    #[test]
    fn a_damaged_line_costs_only_itself() {
        let folder = tempfile::tempdir().unwrap();
        append(folder.path(), &[event("first")], 5).unwrap();
        let mut file = OpenOptions::new().append(true).open(folder.path().join("5.jsonl")).unwrap();
        file.write_all(b"\n{\"time_ms\": \xff").unwrap();
        append(folder.path(), &[event("second")], 6).unwrap();
        let (events, gap) = read(folder.path(), &EventFilter::default(), 9);
        assert_eq!(events, [event("first"), event("second")]);
        assert!(gap.unwrap().contains("damaged"));
    }

    #[test]
    fn the_oldest_files_go_by_size_and_by_age() {
        let folder = tempfile::tempdir().unwrap();
        let large = [event(&"x".repeat(1 << 19))];
        (0..40).for_each(|now| append(folder.path(), &large, now).unwrap());
        let all = files(folder.path()).unwrap();
        let bytes: u64 = all.iter().map(|it| it.2.len()).sum();
        assert!((14 << 20..=16 << 20).contains(&bytes) && all[0].0 > 0, "{bytes}");
        File::open(&all[0].1)
            .unwrap()
            .set_modified(std::time::SystemTime::now() - 2 * MAX_AGE)
            .unwrap();
        append(folder.path(), &[], 41).unwrap();
        assert!(!all[0].1.exists() && all[3].1.exists());
    }
}
