-- Checks whether our token has a read lock. Changes nothing.
--
-- KEYS[1]  the lock's key; includes/read_readers.lua has its format
-- ARGV[1]  our token
--
-- Replies   1  our lease has not ended
--           0  the key is not a set of readers
--          -1  there is no such key, or our lease is missing or has ended

include '../includes/require_reader.lua'
return 1
