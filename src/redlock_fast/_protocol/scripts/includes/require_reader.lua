-- Ends the script unless our token has a read lock whose lease has not ended.
--
-- Needs    KEYS[1]  the lock's key
--          ARGV[1]  our token
-- Sets     all that read_readers.lua sets
-- Replies   0       if the key is not a set of readers
--          -1       if there is no such key, or our lease is missing or has ended

local foreign = 0
include 'read_readers.lua'
if not mine then return -1 end
