//! Sends questions to the engine. The same question is never asked twice in parallel. The number of
//! parallel questions and their frequency are limited.

use std::{collections::BTreeSet, future::Future, pin::Pin, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use serde_json::Value;
use tokio::time::Instant;

use super::{
    memory::Memory,
    question::{Asked, Question},
};
use crate::engine::{Client, EngineError};

/// The maximum number of parallel questions. Inspecting a container can take a second while it
/// starts. This must not delay the others, but a hundred parallel requests could overload the
/// engine.
const AT_ONCE: usize = 8;
/// The time for which events are collected before the questions are sent, because a deployment
/// causes a burst of events.
const TOGETHER: Duration = Duration::from_millis(5);
/// The minimum interval between two rounds of questions.
const APART: Duration = Duration::from_millis(50);
/// The delay before a failed question is asked again.
const AGAIN: Duration = Duration::from_secs(1);

type Answer = Result<Value, EngineError>;
type Asking = Pin<Box<dyn Future<Output = (Asked, Answer)> + Send>>;

/// The waiting questions, and those that were sent.
pub(super) struct Reading {
    client: Client,
    /// The questions that are collected for the next round.
    waiting: BTreeSet<Question>,
    /// The questions that only wait for a free place, or for their own previous answer.
    ready: BTreeSet<Question>,
    asked: BTreeSet<Question>,
    asking: FuturesUnordered<Asking>,
    /// The time of the next round.
    at: Option<Instant>,
    last: Option<Instant>,
    /// The questions that failed. They are asked again at the time `again`.
    failed: BTreeSet<Question>,
    again: Option<Instant>,
}

impl Reading {
    pub(super) fn new(client: Client) -> Self {
        Self {
            client,
            waiting: BTreeSet::new(),
            ready: BTreeSet::new(),
            asked: BTreeSet::new(),
            asking: FuturesUnordered::new(),
            at: None,
            last: None,
            failed: BTreeSet::new(),
            again: None,
        }
    }

    /// Schedules a question. If it is already being asked, it is asked once more, because that
    /// answer may be outdated.
    pub(super) fn ask(&mut self, question: Question) {
        self.waiting.insert(question);
        let now = Instant::now();
        let next = self.last.map_or(now, |last| last + APART);
        self.at.get_or_insert(next.max(now + TOGETHER));
    }

    /// Sends the waiting questions, and returns the next answer. It stays pending while there are
    /// no questions. Dropping the future loses nothing.
    pub(super) async fn next(&mut self, memory: &Memory) -> (Asked, Answer) {
        loop {
            let (at, again) = (self.at, self.again);
            tokio::select! {
                biased;
                Some((asked, answer)) = self.asking.next() => {
                    self.asked.remove(&asked.question);
                    // The pulse repeats these.
                    let repeats = matches!(asked.question, Question::Role | Question::Failures);
                    if answer.as_ref().is_err_and(|error| !repeats && !error.is_absent()) {
                        self.failed.insert(asked.question.clone());
                        self.again.get_or_insert_with(|| Instant::now() + AGAIN);
                    }
                    self.start(memory);
                    return (asked, answer);
                }
                () = until(at) => {
                    self.at = None;
                    self.last = Some(Instant::now());
                    let waiting = std::mem::take(&mut self.waiting).into_iter();
                    self.ready.extend(waiting.filter(|question| memory.has_answer(question)));
                    self.start(memory);
                }
                () = until(again) => {
                    self.again = None;
                    for question in std::mem::take(&mut self.failed) {
                        self.ask(question);
                    }
                }
            }
        }
    }

    /// Sends as many questions as the limit allows. The others follow when answers arrive.
    fn start(&mut self, memory: &Memory) {
        let free = AT_ONCE.saturating_sub(self.asked.len());
        let ready = self.ready.difference(&self.asked).take(free);
        let ready: Vec<Question> = ready.cloned().collect();
        for question in ready {
            self.ready.remove(&question);
            self.asked.insert(question.clone());
            self.failed.remove(&question);
            let asked = memory.asked(question);
            let (client, node) = (self.client.clone(), memory.node_id());
            self.asking.push(Box::pin(async move {
                let answer = put(&client, &asked, &node).await;
                (asked, answer)
            }));
        }
    }
}

async fn until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

async fn put(client: &Client, asked: &Asked, node: &str) -> Answer {
    match &asked.question {
        Question::Engine => client.info().await,
        Question::Role => client.swarm_networks().await,
        Question::Networks => client.get("/networks").await,
        Question::Services => client.get("/services?status=true").await,
        Question::Tasks => client.tasks_of(node).await,
        Question::Nodes => client.get("/nodes").await,
        Question::Projects => client.compose_containers().await,
        Question::Containers => client.get("/containers/json").await,
        Question::Container(id) => client.container(id).await,
        Question::Failures => client.tasks_of_services(&asked.services).await,
    }
}
