//! The files about message queues, semaphores and shared memory.

use super::Content::{LongText, Number, Setting};
use super::Table;
use crate::ipc::{messages, mqueue, semaphores, shm, sysv};

const MOST_OBJECTS: u64 = sysv::INDICES as u64;
const HIGHEST_INT: u64 = i32::MAX as u64;

pub const FILES: Table = &[
    ("sys/fs/mqueue/msg_max", Number(&mqueue::MOST_MESSAGES, 1, mqueue::HIGHEST_MESSAGES)),
    ("sys/fs/mqueue/msgsize_max", Number(&mqueue::MOST_BYTES, 128, mqueue::HIGHEST_BYTES)),
    ("sys/fs/mqueue/queues_max", Number(&mqueue::MOST_QUEUES, 0, HIGHEST_INT)),
    ("sys/kernel/msgmax", Number(&messages::MOST_BYTES, 0, HIGHEST_INT)),
    ("sys/kernel/msgmnb", Number(&messages::CAPACITY, 0, HIGHEST_INT)),
    ("sys/kernel/msgmni", Number(&messages::MOST_QUEUES, 0, MOST_OBJECTS)),
    ("sys/kernel/sem", Setting(semaphores::describe_limits, semaphores::set_limits)),
    ("sys/kernel/shmall", Number(&shm::MOST_PAGES, 0, u64::MAX)),
    ("sys/kernel/shmmax", Number(&shm::MOST_BYTES, 0, u64::MAX)),
    ("sys/kernel/shmmni", Number(&shm::MOST_SEGMENTS, 0, MOST_OBJECTS)),
    ("sysvipc/msg", LongText(messages::list)),
    ("sysvipc/sem", LongText(semaphores::list)),
    ("sysvipc/shm", LongText(shm::list)),
];
