<?php

namespace WHMCS\Module\Server\Bettercompute;

use BetterCompute\Shop;
use WHMCS\Database\Capsule;

/** Tells the API which client has a cloud account. When that changes, the former client's sessions and tokens end. */
final class AccountClients
{
    /** Does nothing for an account that does not exist. */
    public static function save(Shop $shop, string $order, string $client): void
    {
        $path = 'customers/' . rawurlencode($shop->customerPrefix() . $order);
        self::assign($shop, $shop->request('GET', $path, tolerated: 404), $client);
    }

    /** WHMCS calls no module when it moves a service to another client, or merges two. */
    public static function refresh(Shop $shop, int $serverId): void
    {
        $accounts = array_column([...$shop->rows('customers')], null, 'name');
        foreach (['tblhosting' => '', 'tblhostingaddons' => 'addon-'] as $table => $kind) {
            foreach (Capsule::table($table)->where('server', $serverId)->get(['id', 'userid']) as $row) {
                $name = $shop->customerPrefix() . Shop::ACCOUNT . $kind . $row->id;
                self::assign($shop, $accounts[$name] ?? [], (string) $row->userid);
            }
        }
    }

    private static function assign(Shop $shop, array $account, string $client): void
    {
        // 0.5.0 lacks the field.
        if (!empty($account['reference']) && ($account['shop_client'] ?? $client) !== $client) {
            $shop->request('PATCH', 'customers/' . rawurlencode($account['name']), ['shop_client' => $client]);
        }
    }
}
