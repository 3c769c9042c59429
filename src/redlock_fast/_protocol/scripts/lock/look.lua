-- Checks whether a lock's key holds our token. Changes nothing.
--
-- KEYS[1]  the lock's key
-- ARGV[1]  our token; labels are ignored, both here and in the key
--
-- Replies   1  the key holds our token
--           0  the key holds something else, or has another type
--          -1  there is no such key

include '../includes/require_token.lua'
return 1
