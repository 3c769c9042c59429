-- Deletes a lock, whoever holds it, and wakes its waiters.
--
-- KEYS[1]  the lock's key
-- KEYS[2]  the signal list
-- ARGV[1]  unused
-- ARGV[2]  the list's ttl in ms
--
-- Replies  1  the lock was deleted
--          0  there is no such key

include 'includes/delete.lua'
return deleted
