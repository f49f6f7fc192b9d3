//! Non-blocking TCP over IPv4, epoll and name lookups. Any other call on such a descriptor reaches
//! the real kernel, and fails there.

use std::ffi::{CStr, CString};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::slice::{from_raw_parts, from_raw_parts_mut};

use libc::{addrinfo, c_char, c_int, c_uint, epoll_event, iovec, sockaddr_in, socklen_t};

use super::{returned, status};
use crate::kernel::poll::{self, Object, object};
use crate::kernel::{Outcome, capacity, names, outside, with};

fn socket_of(descriptor: c_int) -> Option<usize> {
    if let Object::Socket(socket) = object(descriptor)? { Some(socket) } else { None }
}

fn counted(outcome: Outcome<usize>) -> Option<isize> {
    returned(outcome.map(|count| count as isize))
}

fn decode(address: sockaddr_in) -> SocketAddrV4 {
    SocketAddrV4::new(u32::from_be(address.sin_addr.s_addr).into(), u16::from_be(address.sin_port))
}

unsafe fn tell_address(socket: usize, out: *mut sockaddr_in, length: *mut socklen_t) {
    let address = with(|kernel| kernel.address(socket));
    let encoded = sockaddr_in {
        sin_family: libc::AF_INET as _,
        sin_port: address.port().to_be(),
        sin_addr: libc::in_addr { s_addr: address.ip().to_bits().to_be() },
        sin_zero: [0; 8],
    };
    unsafe { (*out, *length) = (encoded, size_of::<sockaddr_in>() as _) };
}

intercept! {
    fn socket(family: c_int, kind: c_int, _protocol: c_int) -> c_int {
        let kind = kind & !(libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC);
        let is_known = (family, kind) == (libc::AF_INET, libc::SOCK_STREAM);
        returned(if is_known { with(|kernel| kernel.add_socket()) } else { Err(libc::EAFNOSUPPORT) })
    }

    fn bind(descriptor: c_int, address: *const sockaddr_in, _length: socklen_t) -> c_int {
        let socket = socket_of(descriptor)?;
        status(with(|kernel| kernel.bind(socket, decode(unsafe { *address }).port())))
    }

    fn listen(descriptor: c_int, _backlog: c_int) -> c_int {
        socket_of(descriptor).map(|_| 0)
    }

    fn connect(descriptor: c_int, address: *const sockaddr_in, _length: socklen_t) -> c_int {
        let socket = socket_of(descriptor)?;
        status(with(|kernel| kernel.connect(socket, decode(unsafe { *address }))))
    }

    fn accept4(descriptor: c_int, out: *mut sockaddr_in, length: *mut socklen_t, _flags: c_int) -> c_int {
        let listener = socket_of(descriptor)?;
        let accepted = with(|kernel| {
            kernel.accept(listener).map(|socket| kernel.add_descriptor(Object::Socket(socket)))
        });
        returned(accepted.inspect(|accepted| _ = unsafe { getpeername(*accepted, out, length) }))
    }

    fn getsockname(descriptor: c_int, out: *mut sockaddr_in, length: *mut socklen_t) -> c_int {
        unsafe { tell_address(socket_of(descriptor)?, out, length) };
        Some(0)
    }

    fn getpeername(descriptor: c_int, out: *mut sockaddr_in, length: *mut socklen_t) -> c_int {
        let socket = socket_of(descriptor)?;
        let peer = with(|kernel| kernel.peer(socket));
        status(peer.map(|peer| unsafe { tell_address(peer, out, length) }))
    }

    fn setsockopt(descriptor: c_int, _level: c_int, _name: c_int, _value: *const u8, _length: socklen_t) -> c_int {
        socket_of(descriptor).map(|_| 0)
    }

    fn getsockopt(descriptor: c_int, level: c_int, name: c_int, out: *mut c_int, _length: *mut socklen_t) -> c_int {
        let socket = socket_of(descriptor)?;
        ((level, name) == (libc::SOL_SOCKET, libc::SO_ERROR)).then(|| {
            unsafe { *out = with(|kernel| kernel.check_socket(socket)).err().unwrap_or(0) };
            0
        })
    }

    fn send(descriptor: c_int, bytes: *const u8, length: usize, _flags: c_int) -> isize {
        let (socket, bytes) = (socket_of(descriptor)?, unsafe { from_raw_parts(bytes, length) });
        counted(with(|kernel| kernel.send(socket, [bytes].into_iter())))
    }

    fn writev(descriptor: c_int, parts: *const iovec, count: c_int) -> isize {
        let socket = socket_of(descriptor)?;
        let parts = unsafe { from_raw_parts(parts, count as usize) }.iter();
        let parts = parts.map(|it| unsafe { from_raw_parts(it.iov_base.cast(), it.iov_len) });
        counted(with(|kernel| kernel.send(socket, parts)))
    }

    fn sendmsg(descriptor: c_int, message: *const libc::msghdr, _flags: c_int) -> isize {
        socket_of(descriptor)?;
        Some(unsafe { writev(descriptor, (*message).msg_iov, (*message).msg_iovlen as c_int) })
    }

    fn recv(descriptor: c_int, buffer: *mut u8, length: usize, flags: c_int) -> isize {
        let socket = socket_of(descriptor).filter(|_| flags == 0)?;
        counted(with(|kernel| kernel.receive(socket, unsafe { from_raw_parts_mut(buffer, length) })))
    }

    fn shutdown(descriptor: c_int, _how: c_int) -> c_int {
        let socket = socket_of(descriptor)?;
        with(|kernel| kernel.shut_down(socket));
        Some(0)
    }

    fn close(descriptor: c_int) -> c_int {
        if let Object::Socket(socket) = object(descriptor)? {
            with(|kernel| kernel.close(socket));
        }
        Some(0)
    }

    fn fcntl(descriptor: c_int, command: c_int, _argument: usize) -> c_int {
        match (command, object(descriptor)?) {
            (libc::F_DUPFD_CLOEXEC, poll @ Object::Poll(_)) => {
                Some(with(|kernel| kernel.add_descriptor(poll)))
            }
            (libc::F_GETFL, _) => Some(libc::O_NONBLOCK),
            (libc::F_GETFD | libc::F_SETFL, _) => Some(0),
            _ => None,
        }
    }

    fn eventfd(_initial: c_uint, _flags: c_int) -> c_int {
        Some(with(|kernel| kernel.add_waker()))
    }

    fn write(descriptor: c_int, _bytes: *const libc::c_void, length: usize) -> isize {
        let Some(object) = object(descriptor) else {
            return returned(Err(capacity::grow(descriptor, |end| end + length as u64).err()?));
        };
        let waker @ Object::Waker(_) = object else { return None };
        with(|kernel| kernel.notify(waker));
        Some(length as isize)
    }

    fn epoll_create1(_flags: c_int) -> c_int {
        Some(with(|kernel| kernel.add_poll()))
    }

    fn epoll_ctl(poll: c_int, operation: c_int, descriptor: c_int, event: *mut epoll_event) -> c_int {
        let Object::Poll(poll) = object(poll)? else { return None };
        match (operation, object(descriptor)) {
            // tokio's pipe for signals, of which there are none.
            (_, None) => {}
            (libc::EPOLL_CTL_DEL, Some(object)) => with(|kernel| kernel.unwatch(object)),
            (_, Some(object)) => with(|kernel| kernel.watch(poll, object, unsafe { (*event).u64 })),
        }
        Some(0)
    }

    fn epoll_wait(poll: c_int, events: *mut epoll_event, most: c_int, timeout_ms: c_int) -> c_int {
        let Object::Poll(poll) = object(poll)? else { return None };
        let events = unsafe { from_raw_parts_mut(events, most as usize) };
        Some(poll::wait(poll, timeout_ms.try_into().ok(), events) as c_int)
    }

    // The library builds the answer from a number, and so can free it.
    fn getaddrinfo(name: *const c_char, port: *const c_char, hints: *const addrinfo, out: *mut *mut addrinfo) -> c_int {
        let name = unsafe { CStr::from_ptr(name) }.to_string_lossy();
        let found = name.parse::<Ipv4Addr>().ok().or_else(|| names::resolve(&name));
        Some(found.map_or(libc::EAI_NONAME, |address| {
            let number = CString::new(address.to_string()).expect("digits and dots");
            outside(|| unsafe { getaddrinfo(number.as_ptr(), port, hints, out) })
        }))
    }
}
