//! The workers as control sees them: which worker serves which queue, and which orders are not
//! executed yet.
//!
//! Owned by `control`. Must not know: messages, sockets. `no_late_duplicate`: records whether a
//! worker still has requests of an abandoned connection.

use crate::frontend::vhost::mailbox::{Done, Mailbox, Order};
use spline_link::{Hello, Identity, Mode};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// One worker.
#[derive(Debug)]
struct Member {
    orders: Arc<Mailbox<Order>>,
    /// The worker has opened the volume, or was told to.
    joined: bool,
    /// The worker has queues.
    busy: bool,
    /// The worker still has requests of an abandoned connection.
    abandoning: bool,
    /// Number of other orders that are not executed yet.
    others: usize,
    /// Queues that the worker was told to stop.
    stops: BTreeSet<u16>,
}

/// All workers of an export.
#[derive(Debug)]
pub(crate) struct WorkerPool {
    members: Vec<Member>,
    /// The hello with which the first worker opened the volume. Names the volume by its identity
    /// once that is known.
    hello: Hello,
}

impl WorkerPool {
    /// Queue `i` belongs to worker `i % workers`. The first worker was already told to open the
    /// volume with `hello`.
    pub(crate) fn new(workers: Vec<Arc<Mailbox<Order>>>, hello: Hello) -> Self {
        let members = workers.into_iter().enumerate().map(|(number, orders)| Member {
            orders,
            joined: number == 0,
            busy: false,
            abandoning: false,
            others: 0,
            stops: BTreeSet::new(),
        });
        Self {
            members: members.collect(),
            hello: Hello { mode: Mode::Open, force: false, ..hello },
        }
    }

    /// Records the volume's identity once a gateway serves it, and makes all workers open the
    /// volume. They do not wait until the guest uses their queues, because the metadata server may
    /// be away then.
    pub(crate) fn accepted(&mut self, identity: Identity) {
        self.hello.identity = Some(identity);
        for member in self.members.iter_mut().filter(|member| !member.joined) {
            member.joined = true;
            let hello =
                Hello { instance: crate::sys::random::random_instance(), ..self.hello.clone() };
            member.tell(Order::Join(Box::new(hello)));
        }
    }

    /// Sends orders to the workers that they concern.
    pub(crate) fn order(&mut self, orders: Vec<Order>) {
        let workers = self.members.len();
        for order in orders {
            match order {
                Order::Start(start) => {
                    self.start(usize::from(start.queue) % workers, Order::Start(start))
                }
                Order::Stop { queue } => {
                    let member = &mut self.members[usize::from(queue) % workers];
                    member.stops.insert(queue);
                    member.orders.put(order);
                }
                Order::Doorbell { queue, .. } | Order::Enable { queue, .. } => {
                    self.members[usize::from(queue) % workers].tell(order);
                }
                Order::Memory { memory, rings } => {
                    let mut shares = BTreeMap::<usize, Vec<_>>::new();
                    for (queue, rings) in rings {
                        shares
                            .entry(usize::from(queue) % workers)
                            .or_default()
                            .push((queue, rings));
                    }
                    for (worker, rings) in shares {
                        self.members[worker]
                            .tell(Order::Memory { memory: Arc::clone(&memory), rings });
                    }
                }
                Order::Abandon => self.abandon(),
                everyone @ (Order::Join(_) | Order::End) => {
                    debug_assert!(false, "not an order of a device: {everyone:?}");
                }
            }
        }
    }

    fn start(&mut self, worker: usize, order: Order) {
        let member = &mut self.members[worker];
        member.busy = true;
        member.orders.put(order);
    }

    /// Makes all workers abandon their queues, including those that were still to be stopped.
    pub(crate) fn abandon(&mut self) {
        for member in self.members.iter_mut().filter(|member| member.busy) {
            member.stops.clear();
            member.busy = false;
            member.abandoning = true;
            member.orders.put(Order::Abandon);
        }
    }

    /// Records that a worker has executed an order.
    pub(crate) fn obeyed(&mut self, worker: usize, done: Done) {
        let Some(member) = self.members.get_mut(worker) else { return };
        match done {
            Done::Started { .. } => {}
            Done::Stopped { queue, .. } => {
                member.stops.remove(&queue);
            }
            Done::Abandoned => member.abandoning = false,
            Done::Other => member.others = member.others.saturating_sub(1),
        }
    }

    /// Whether all requests of abandoned connections have ended.
    pub(crate) fn has_abandoned(&self) -> bool {
        !self.members.iter().any(|member| member.abandoning)
    }

    /// Whether all orders are executed that must be before the next message. Abandoning requests
    /// may take as long as the gateway is away, and does not count.
    pub(crate) fn has_obeyed(&self) -> bool {
        self.members.iter().all(|member| member.others == 0 && member.stops.is_empty())
    }

    /// Whether all orders are executed.
    pub(crate) fn is_quiet(&self) -> bool {
        self.has_obeyed() && self.has_abandoned()
    }
}

impl Member {
    fn tell(&mut self, order: Order) {
        self.others += 1;
        self.orders.put(order);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontend::vhost::mailbox::Doorbell;
    use spline_link::InstanceId;

    fn worker_pool(workers: usize) -> (WorkerPool, Vec<Arc<Mailbox<Order>>>) {
        let boxes: Vec<_> =
            (0..workers).map(|_| Arc::new(Mailbox::new().expect("eventfd"))).collect();
        let mut hello = Hello::new("disk0".parse().expect("a name"), InstanceId(1));
        hello.force = true;
        (WorkerPool::new(boxes.clone(), hello), boxes)
    }

    #[test]
    fn orders_go_to_the_queues_worker_and_are_waited_for() {
        let (mut worker_pool, boxes) = worker_pool(2);
        worker_pool.order(vec![
            Order::Doorbell { queue: 3, doorbell: Doorbell::Call, fd: None },
            Order::Stop { queue: 0 },
            Order::Enable { queue: 4, enabled: true },
        ]);
        assert_eq!((boxes[0].take().len(), boxes[1].take().len()), (2, 1));
        worker_pool.obeyed(1, Done::Other);
        worker_pool.obeyed(0, Done::Other);
        assert!(!worker_pool.has_obeyed());
        worker_pool.obeyed(0, Done::Stopped { queue: 0, next_available: 7 });
        assert!(worker_pool.is_quiet());
    }

    #[test]
    fn abandoning_ends_what_was_to_be_stopped() {
        let (mut worker_pool, boxes) = worker_pool(1);
        worker_pool.members[0].busy = true;
        worker_pool.order(vec![Order::Stop { queue: 0 }]);
        worker_pool.abandon();
        worker_pool.abandon();
        assert_eq!(boxes[0].take().len(), 2, "abandoned once");
        assert!(worker_pool.has_obeyed() && !worker_pool.has_abandoned());
        worker_pool.obeyed(0, Done::Stopped { queue: 0, next_available: 7 });
        worker_pool.obeyed(0, Done::Abandoned);
        assert!(worker_pool.is_quiet());
    }
}
