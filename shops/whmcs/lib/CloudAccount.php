<?php

declare(strict_types=1);

namespace WHMCS\Module\Server\Bettercompute;

use BetterCompute\Options;
use BetterCompute\Shop;
use RuntimeException;

/**
 * A service whose customer orders in the portal, and pays by usage.
 *
 * It is a customer of its own, so its quotas, suspension and cost never touch the VMs that the same client has bought.
 */
final class CloudAccount
{
    public const OPTIONS = ['account_plans', 'account_quotas', 'spending_limit'];
    // All are sent each time, so that a smaller product takes back what a larger one gave. Null is no limit.
    private const QUOTAS = [
        'instances' => null, 'vcpus' => null, 'memory' => null, 'disk' => null, 'addresses' => null,
        'gpus' => 0, 'snapshots' => 0, 'backups' => 0, 'networks' => 0, 'floating' => 0, 'ports' => 0,
    ];
    private const UNITS = ['gib' => 1 << 30, 'tib' => 1 << 40];

    private string $name;
    private string $path;

    public function __construct(private Shop $shop, private string $order)
    {
        $this->name = $shop->customerPrefix() . $order;
        $this->path = 'customers/' . rawurlencode($this->name);
    }

    /** Also opens a terminated account again. */
    public function create(Options $options): void
    {
        $account = ['name' => $this->name, 'reference' => $this->order] + self::terms($options);
        $this->shop->request('POST', 'customers', $account, tolerated: 409);
        $this->change($options);
        $this->unsuspend($options);
    }

    public function get(): array
    {
        return $this->shop->request('GET', $this->path);
    }

    public function change(Options $options): void
    {
        $this->shop->request('PATCH', $this->path, self::terms($options));
    }

    public function suspend(): void
    {
        $this->shop->request('POST', "$this->path/suspend", []);
    }

    public function unsuspend(Options $options): void
    {
        $account = $this->shop->request('POST', "$this->path/resume", []);
        if (!$account['plans']) { // the Terminate of module 0.5.0 has taken them away
            $this->change($options);
        }
    }

    /** Ends everything that the account holds, or fails and changes nothing. */
    public function terminate(): void
    {
        if (!isset($this->shop->request('POST', "$this->path/terminate", [], tolerated: 404)['name'])) {
            $this->shop->checkWasCustomer($this->name);
        }
    }

    private static function terms(Options $options): array
    {
        $limits = self::QUOTAS;
        foreach ($options->list('account_quotas') as $quota) {
            [$name, $limit] = array_map(trim(...), explode('=', strtolower($quota), 2)) + [1 => ''];
            if (!array_key_exists($name, $limits)) {
                throw new RuntimeException("there is no quota \"$name\": use " . implode(', ', array_keys($limits)));
            }
            $limits[$name] = self::limit($name, $limit);
        }
        $sizes = ['memory_bytes' => $limits['memory'], 'disk_bytes' => $limits['disk']];
        unset($limits['memory'], $limits['disk']);
        $plans = $options->list('account_plans')
            ?: throw new RuntimeException('this account could order nothing: fill in the product\'s "Account plans"');
        return ['plans' => $plans, 'quotas' => $limits + $sizes] + self::spendingLimit($options);
    }

    /** Without the setting, a limit that the provider has given this account by hand stays. */
    private static function spendingLimit(Options $options): array
    {
        $limit = strtolower($options->text('spending_limit'));
        $suspends = $options->flag('suspend_at_limit') ?? false;
        return $limit === '' ? [] : ['spending_limit' => $limit, 'suspend_at_limit' => $suspends];
    }

    private static function limit(string $name, string $text): ?int
    {
        if ($text === 'unlimited') {
            return null;
        }
        $isSize = $name === 'memory' || $name === 'disk';
        if (!preg_match($isSize ? '/^(\d{1,6}) ?([gt]ib)$/D' : '/^(\d{1,6})$/D', $text, $parts)) {
            $example = $isSize ? '64GiB' : '10';
            throw new RuntimeException("the quota $name is \"$text\": write $name=$example or $name=unlimited");
        }
        return (int) $parts[1] * ($isSize ? self::UNITS[$parts[2]] : 1);
    }
}
