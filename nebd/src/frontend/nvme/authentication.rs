//! The target's side of in-band authentication: DH-HMAC-CHAP with SHA-256, as in section 8.13 of
//! the base specification 2.0. Pure.
//!
//! Only the host proves who it is. There is no Diffie-Hellman exchange: that protects a weak secret
//! from an eavesdropper, and those that Spline or nvme-cli makes are 256 random bits.

use super::command::{Command, Status, number};
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use spline_export::nvme::HostSecret;

/// In the answer to Connect: the host must authenticate before anything else.
pub(super) const AUTHENTICATION_REQUIRED: u64 = 1 << 17;
/// Most data of one of its commands, bytes. Linux asks for so many.
pub(super) const MESSAGE_BYTES_MAX: usize = 4096;

/// The types of its two commands, and their security protocol.
const SEND: u8 = 5;
const RECEIVE: u8 = 6;
const SECURITY_PROTOCOL: u8 = 0xe9;

/// The first two bytes of each message.
const NEGOTIATE: [u8; 2] = [0, 0];
const CHALLENGE: [u8; 2] = [1, 1];
const REPLY: [u8; 2] = [1, 2];
const SUCCESS: [u8; 2] = [1, 3];
const FAILURE: [u8; 2] = [0, 0xf1];

const DH_HMAC_CHAP: u8 = 1;
const SHA_256: u8 = 1;
const NO_DH_GROUP: u8 = 0;
const HASH_BYTES: usize = 32;
/// Bytes before the variable part of a negotiation, and of a challenge, a reply or a success.
const NEGOTIATE_HEAD: usize = 8;
const HEAD: usize = 16;
/// A protocol that a host offers has four bytes, then this room each for hashes and for groups.
const LIST_BYTES: usize = 30;
const OFFER_BYTES: usize = 4 + 2 * LIST_BYTES;
/// The challenge alone makes each response new.
const SEQUENCE_NUMBER: u32 = 1;

/// Why an authentication fails, with the number that the host is told.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("its secret is wrong, see spline nvme allow --secret")]
    WrongSecret = 1,
    #[error("it does not offer DH-HMAC-CHAP, or wants the target to authenticate too")]
    Protocol = 2,
    #[error("it wants TLS")]
    SecureChannel = 3,
    #[error("it does not offer SHA-256")]
    Hash = 4,
    #[error("it insists on a Diffie-Hellman exchange")]
    Group = 5,
    #[error("its message is damaged")]
    Payload = 6,
    #[error("its message is out of order")]
    Order = 7,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    AwaitsNegotiation,
    HasChallenge,
    AwaitsReply,
    /// The host has yet to fetch it.
    HasVerdict(Result<(), Failure>),
    Ended(Result<(), Failure>),
}

/// Whom an authentication is between, and what the host must have.
#[derive(Clone, Copy)]
pub(super) struct Credentials<'a> {
    pub(super) host_nqn: &'a str,
    pub(super) subsystem_nqn: &'a str,
    pub(super) secret: &'a HostSecret,
}

/// Whether this is one of the two commands of an authentication.
pub(super) fn is_command(command: &Command) -> bool {
    matches!(command.fabrics_type(), Some(SEND | RECEIVE))
}

/// Whether a host begins an authentication by sending this.
pub(super) fn is_negotiation(data: &[u8]) -> bool {
    data.starts_with(&NEGOTIATE)
}

/// One attempt of a host to authenticate on one queue.
#[derive(Debug)]
pub(super) struct Authentication {
    stage: Stage,
    transaction: [u8; 2],
    challenge: [u8; HASH_BYTES],
}

impl Authentication {
    /// `challenge` must be random.
    pub(super) const fn new(challenge: [u8; HASH_BYTES]) -> Self {
        Self { stage: Stage::AwaitsNegotiation, transaction: [0; 2], challenge }
    }

    /// How it has ended, once the host has been told.
    pub(super) const fn verdict(&self) -> Option<Result<(), Failure>> {
        if let Stage::Ended(verdict) = self.stage { Some(verdict) } else { None }
    }

    /// Executes a command with its data. Returns the data for the host.
    pub(super) fn execute(
        &mut self,
        command: &Command,
        data: &[u8],
        credentials: Credentials<'_>,
    ) -> Result<Vec<u8>, Status> {
        let kind = command.fabrics_type().filter(|_| is_command(command));
        match (kind, self.stage) {
            (None, _) | (_, Stage::Ended(_)) => Err(Status::AUTHENTICATION_REQUIRED),
            _ if command.dword(10).to_be_bytes()[0] != SECURITY_PROTOCOL => {
                Err(Status::INVALID_FIELD)
            }
            (Some(SEND), stage) => {
                self.stage = match stage {
                    Stage::AwaitsNegotiation => self
                        .negotiate(data)
                        .map_or_else(|it| Stage::HasVerdict(Err(it)), |()| Stage::HasChallenge),
                    Stage::AwaitsReply => Stage::HasVerdict(self.verify_reply(data, credentials)),
                    _ => Stage::HasVerdict(Err(Failure::Order)),
                };
                Ok(Vec::new())
            }
            (_, Stage::HasChallenge) => {
                self.stage = Stage::AwaitsReply;
                let fields = [HASH_BYTES as u8, 0, SHA_256, NO_DH_GROUP, 0, 0];
                Ok(self.message(
                    CHALLENGE,
                    &[&fields[..], &SEQUENCE_NUMBER.to_le_bytes(), &self.challenge].concat(),
                ))
            }
            (_, Stage::HasVerdict(verdict)) => Ok(self.end(verdict)),
            _ => Ok(self.end(Err(Failure::Order))),
        }
    }

    fn negotiate(&mut self, message: &[u8]) -> Result<(), Failure> {
        let (head, offers) =
            message.split_first_chunk::<NEGOTIATE_HEAD>().ok_or(Failure::Payload)?;
        let [kind @ .., _, _, low, high, secure_channel, count] = *head;
        self.transaction = [low, high];
        ensure(kind == NEGOTIATE, Failure::Order)?;
        ensure(secure_channel == 0, Failure::SecureChannel)?;

        let mut offers = offers.as_chunks::<OFFER_BYTES>().0.iter().take(count.into());
        let [_, _, hashes, groups, lists @ ..] =
            offers.find(|it| it[0] == DH_HMAC_CHAP).ok_or(Failure::Protocol)?;
        let has =
            |list: &[u8], count: u8, wanted| list.iter().take(count.into()).any(|it| *it == wanted);
        ensure(has(&lists[..LIST_BYTES], *hashes, SHA_256), Failure::Hash)?;
        ensure(has(&lists[LIST_BYTES..], *groups, NO_DH_GROUP), Failure::Group)
    }

    fn verify_reply(&self, message: &[u8], credentials: Credentials<'_>) -> Result<(), Failure> {
        let Credentials { host_nqn, subsystem_nqn, secret } = credentials;
        let (head, rest) = message.split_first_chunk::<HEAD>().ok_or(Failure::Payload)?;
        let (hash_bytes, challenges_target, dh_bytes) =
            (head[6], head[8] != 0, number::<2>(head, 10));
        ensure(head[..2] == REPLY, Failure::Order)?;
        ensure(head[4..6] == self.transaction, Failure::Payload)?;
        ensure(usize::from(hash_bytes) == HASH_BYTES && dh_bytes == 0, Failure::Payload)?;
        ensure(!challenges_target, Failure::Protocol)?;

        let mut expected = Hmac::<Sha256>::new_from_slice(&secret.0).expect("any length will do");
        let parts: [&[u8]; 7] = [
            &self.challenge,
            &SEQUENCE_NUMBER.to_le_bytes(),
            &self.transaction,
            b"\0HostHost",
            host_nqn.as_bytes(),
            b"\0",
            subsystem_nqn.as_bytes(),
        ];
        parts.into_iter().for_each(|part| expected.update(part));
        let response = rest.get(..HASH_BYTES).ok_or(Failure::Payload)?;
        expected.verify_slice(response).map_err(|_| Failure::WrongSecret)
    }

    fn end(&mut self, verdict: Result<(), Failure>) -> Vec<u8> {
        const AUTHENTICATION_FAILED: u8 = 1;
        self.stage = Stage::Ended(verdict);
        match verdict {
            Ok(()) => self.message(SUCCESS, &[HASH_BYTES as u8]),
            Err(why) => self.message(FAILURE, &[AUTHENTICATION_FAILED, why as u8]),
        }
    }

    /// Zeros fill the rest of the host's buffer.
    fn message(&self, kind: [u8; 2], body: &[u8]) -> Vec<u8> {
        [&kind[..], &[0, 0], &self.transaction, body].concat()
    }
}

fn ensure(holds: bool, otherwise: Failure) -> Result<(), Failure> {
    holds.then_some(()).ok_or(otherwise)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Python's `hmac` has computed it.
    const RESPONSE: &str = "1449f0bdda3b9d5d45ddb57adb553a997122fee8425cb87e537890abf47ee1bc";

    fn command(kind: u8) -> Command {
        let mut bytes = [0; 64];
        (bytes[0], bytes[4], bytes[43], bytes[44]) = (0x7f, kind, SECURITY_PROTOCOL, 1);
        Command(bytes)
    }

    fn negotiation() -> Vec<u8> {
        let mut message = vec![0; NEGOTIATE_HEAD + OFFER_BYTES];
        message[4..14].copy_from_slice(&[2, 1, 0, 1, DH_HMAC_CHAP, 0, 2, 1, 3, SHA_256]);
        message
    }

    fn reply() -> Vec<u8> {
        let digits = |at: usize| u8::from_str_radix(&RESPONSE[2 * at..][..2], 16).expect("digits");
        let head = [1, 2, 0, 0, 2, 1, 32, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        head.into_iter().chain((0..HASH_BYTES).map(digits)).collect()
    }

    /// Sends each message, and fetches the answer to it.
    fn converse(messages: &[Vec<u8>]) -> Authentication {
        let secret = &HostSecret(std::array::from_fn(|at| at as u8));
        let credentials = Credentials { host_nqn: "nqn.h", subsystem_nqn: "nqn.s", secret };

        let mut target = Authentication::new([7; HASH_BYTES]);
        for message in messages {
            let _ = target.execute(&command(SEND), message, credentials);
            let _ = target.execute(&command(RECEIVE), &[], credentials);
        }
        let other = target.execute(&command(4), &[], credentials);
        assert_eq!(other, Err(Status::AUTHENTICATION_REQUIRED));
        target
    }

    fn with(mut message: Vec<u8>, at: usize, byte: u8) -> Vec<u8> {
        message[at] = byte;
        message
    }

    #[test]
    fn only_the_right_response_to_the_challenge_passes() {
        assert_eq!(converse(&[negotiation()]).verdict(), None);
        assert_eq!(converse(&[negotiation(), reply()]).verdict(), Some(Ok(())));

        for (messages, why) in [
            (vec![negotiation(), with(reply(), HEAD, 0), reply()], Failure::WrongSecret),
            (vec![negotiation(), with(reply(), 8, 1)], Failure::Protocol),
            (vec![negotiation(), with(reply(), 4, 9)], Failure::Payload),
            (vec![negotiation(), negotiation()], Failure::Order),
            (vec![reply()], Failure::Order),
            (vec![with(negotiation(), 6, 1)], Failure::SecureChannel),
            (vec![with(negotiation(), 8, 2)], Failure::Protocol),
            (vec![with(negotiation(), 13, 2)], Failure::Hash),
            (vec![with(negotiation(), 11, 0)], Failure::Group),
        ] {
            assert_eq!(converse(&messages).verdict(), Some(Err(why)), "{messages:?}");
        }
    }

    #[test]
    fn a_message_that_is_cut_short_fails() {
        for length in 0..reply().len() {
            let (first, second) = (negotiation()[..length].to_vec(), reply()[..length].to_vec());
            for messages in [&[first, reply()], &[negotiation(), second]] {
                assert!(matches!(converse(messages).verdict(), Some(Err(_))), "{length}");
            }
        }
    }
}
